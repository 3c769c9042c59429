"""Valid values for each option of the main API, shared by the three generators of calls.

A new option needs one row in `OPTIONS`. Each generator adds the parameters that take its own
objects: servers, names, locks, tokens and callbacks.
"""

import enum
import math
from datetime import timedelta
from typing import NamedTuple

# Durations in ms, chosen to fall between the values at which the library's behaviour may change:
#   5 ms          the shortest pause between attempts
#   50 ms         a reply counts as overdue; a client's waiters must let other clients have a turn
#   100 ms        a waiting thread checks for signals
#   500, 600 ms   a server's silence counts as an outage; a waiter refreshes its queue entry
#   1 s           a waiter polls
#   2 s, 5 s      the reply timeouts of `Redlock` and of a drop-in
#   10 s          the default ttl
#   60 s          a wait is logged as long
#   1 hour        the longest timer
#   10**9, 2**32  C integers could overflow
WAITS = (0, 1, 30, 70, 300, 700, 1500, 4500, 5500, 30_000, 90_000, 4_000_000, 5_000_000_000)
TTLS = (30_000, 1000, 4500, 5500, 90_000, 4_000_000, 5_000_000_000)
SHORT_TTL = 450
TYPES = (timedelta(seconds=20), enum.IntEnum("Ms", {"A": 20_000}).A)
BOOLS = (False, True)


def ms(*counts):
    return tuple(None if each is None else timedelta(milliseconds=each) for each in counts)


class Row(NamedTuple):
    """An option's values. A repeated value is drawn more often.

    Attributes:
        ordinary: for tests/tools/ordinary, which tries each on healthy servers.
        stress: for tests/tools/stress, if it needs others. No wait may be unlimited there, and a
            trial lasts only seconds.
        sequences: for test_api_property.py, if it needs others. Its examples are shorter still.
    """

    ordinary: tuple
    stress: tuple = ()
    sequences: tuple = ()


RARELY = Row(BOOLS, sequences=(False, False, True))
OPTIONS = {
    # -- of a client
    "retries": Row((0, 1, 5), stress=(0, 2), sequences=(0, 2)),
    "retry_delay": Row((0, 1, 300, *ms(20)), stress=(1, 20), sequences=(20, 0)),
    "clock_drift_factor": Row((0, 0.1), stress=(0.01,), sequences=(0.01, 0.1)),
    "master_timeout": Row(
        (None, 500, 90_000, *TYPES), stress=(None, None, 30, 500), sequences=(None, 2000, 50)
    ),
    "connect_timeout": Row(
        (None, 500, 90_000, *TYPES), stress=(None, None, 300), sequences=(None, 5000)
    ),
    "confirm_release": Row(BOOLS),
    "quarantine": Row(BOOLS),
    # No quarantine may end during a sequence.
    "max_ttl": Row((90_000, timedelta(hours=2)), stress=(60_000,), sequences=(600_000, 900_000)),
    "fence_from_clock": Row(BOOLS),
    "keep_gil": Row(BOOLS),
    "owner": Row((*BOOLS, None, "zoë 1")),
    "prefix": Row(("", "app:", b"app:"), stress=("",), sequences=("", "app:")),
    # -- of a call
    "ttl": Row(
        (*TTLS, *TYPES, *ms(SHORT_TTL)),
        stress=(*ms(60), 300, 1000, 2000, 3000),
        sequences=ms(200, 300, 90_000, 200, 300, 60),
    ),
    "wait": Row(
        (*WAITS, *TYPES, None, math.inf),
        stress=(None, 0, 0, 10, 50),
        sequences=(0, None, 40, math.inf),
    ),
    "timeout": Row((*WAITS, *TYPES, None), stress=(0, 1, 20), sequences=(0, 20)),
    "max_hold": Row(
        (None, math.inf, 200_000, 5_000_000_000, timedelta(hours=2)),
        stress=(None, None, 3000),
        sequences=ms(0, 50, None, 0, 400, None),  # added to the ttl
    ),
    "min_hold": Row(
        (None, 30_000, 90_000, 5_000_000_000, *TYPES),
        stress=ms(None, None, 100, 400),  # a key that stays keeps all other calls off its name
        sequences=ms(400, None, 60, 30_000, None),
    ),
    "limit": Row((1, 3, 70), stress=(1, 3), sequences=(1, 2)),
    "renew": Row(BOOLS, stress=(False, True, True), sequences=(True, True, False)),
    "cancel": Row(BOOLS),
    "fence": RARELY,
    "fair": RARELY,
    "reentrant": RARELY,
    "confirm": Row((None, *BOOLS)),
}


def values_for(generator):
    """Map each option to its values for the generator that a field of `Row` names."""
    return {name: getattr(row, generator) or row.ordinary for name, row in OPTIONS.items()}
