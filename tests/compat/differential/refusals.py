"""Measure the duration and the number of attempts of calls for a lock that a rival holds.

A drop-in must match its original here, because applications' retry loops depend on this timing.
"""

import time
from contextlib import ExitStack, closing
from typing import NamedTuple

from compat.differential.sequences import Setup, Side
from compat.differential.workers import Process, call_locks
from support.dropins import PREFIX
from support.helpers import calls_of, occupy, refresh_stats

from redlock_fast.testing import LocalMasters

_SETUP = Setup([[(100, False)]], retries=0, decode=False, tls=False, direct=False)
# `is_alike` allows a waiting drop-in one attempt per POLL_S seconds, even if its original makes far
# fewer because it waits for a notification.
POLL_S = 0.025
# In a long wait, skip the first SETTLED_S seconds, then count commands for COUNTED_S seconds.
SETTLED_S, COUNTED_S = 10, 5


class Refusal(NamedTuple):
    results: set
    seconds: float
    attempts: int  # the number of SETs that one server received


def measure(library, side, admins, times, verb, *args):
    """Measure `times` calls for a held lock, after a warm-up call has opened the connections."""
    key = PREFIX * side.direct + (library.prefix + side.name).encode()
    for admin in admins:
        admin.set(key, "rival")
    with closing(Process(call_locks, library, side, _SETUP, 0)) as process:

        def call(*words):
            process.pipe.send((0, 0, *words))
            return process.result()

        call("acquire")
        time.sleep(0.05)  # the call returns at a quorum, so let the other servers catch up
        admins[0].config_resetstat()
        began = time.monotonic()
        results = {call(verb, *args) for _ in range(times)}
        seconds = time.monotonic() - began
        time.sleep(0.05)
    attempts = admins[0].info("commandstats")["cmdstat_set"]["calls"]
    for admin in admins:
        admin.flushall()
    return Refusal(results, round(seconds, 3), attempts)


def late_commands(library, modules, call):
    """Return, for each module, the commands per second that one server gets late in a long wait."""
    with ExitStack() as stack:
        counted = []
        for module in modules:
            servers = stack.enter_context(LocalMasters(library.servers))
            occupy(servers, library.prefix + "held")
            side = Side(module, servers.urls, "held", False)
            process = stack.enter_context(closing(Process(call_locks, library, side, _SETUP, 0)))
            process.pipe.send((0, 0, *call))
            counted.append(servers[0])
        time.sleep(SETTLED_S)
        refresh_stats(counted)
        time.sleep(COUNTED_S)
        counts = [calls_of(server) for server in counted]
    return [
        sum(row.get(name, 0) for name in ("set", "eval", "evalsha")) / COUNTED_S for row in counts
    ]


def is_alike(library, theirs, ours, times, verb, *args):
    """Return whether two `Refusal`s have equal results, and similar attempts and durations.

    The tolerances allow for random retry delays, but not for a missing or doubled delay.
    """
    if verb == "wait":
        least, most = theirs.attempts / 2, max(2 * theirs.attempts, ours.seconds / POLL_S)
    else:
        # If the original made more attempts than calls, retries are enabled. The drop-in may then
        # make two extra attempts per call, which do not count as retries: one after it finds the
        # wait queue empty, and one after it subscribes to release notifications.
        least, most = theirs.attempts, theirs.attempts + 2 * times * (theirs.attempts > times)
    # If the original does not sleep, the drop-in may be any amount faster.
    least_s = 0 if (verb, *args) == library.without_delay else 0.6 * theirs.seconds - 0.03
    return (
        ours.results == theirs.results
        and least <= ours.attempts <= most
        and least_s <= ours.seconds <= 1.6 * theirs.seconds + 0.05
    )
