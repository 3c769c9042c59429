"""Sequences in which a holder of aioredlock must keep its lock for longer than one renewal lasts.

In the random sequences, no lock of that library needs a renewal. These are also judged by their
results alone, because the drop-in's two paths could share a fault that only the original lacks.
"""

from compat.differential.libraries import Aioredlock
from compat.differential.sequences import DEAD, Setup, Step


class Brief(Aioredlock):
    """Its renewed locks end a second after their last renewal."""

    internal_s = 1


# Each case has the holder's timeout, and steps as (process, verb, arguments, fault).
_ACQUIRE, _WORK = (0, "acquire", [], None), (0, "work", [1.5], None)
CASES = {
    "a dead minority": (None, [_ACQUIRE, (0, "work", [2.5], DEAD)]),
    "a second call": (None, [_ACQUIRE, (0, "again", [1], None), _WORK]),
    "a fetched lock": (100, [_ACQUIRE, (1, "inherit", [], None), _WORK]),
    "two calls at once": (None, [(0, "together", [], None), _WORK]),
}


def sequence(case, direct):
    """Return the setup and the steps of a case. In the last step, a rival tries to acquire."""
    timeout, calls = CASES[case]
    # These retries of a dead server take 2 s, which is longer than the ttl.
    setup = Setup([[(timeout, False)]] * 2, retries=20, decode=False, tls=False, direct=direct)
    calls = [*calls, (1, "acquire", [], None)]
    return setup, [Step(who, 0, 0, verb, args, fault, 1) for who, verb, args, fault in calls]


def is_kept(steps):
    """Return whether, with both libraries, every call succeeded and the rival was refused."""
    *calls, rival = steps
    refused = ("LockAcquiringError",) * 2
    return all(step.results == ("True", "True") for step in calls) and rival.results == refused
