"""Measures calls for a lock that a rival holds. Programs' loops depend on their pace."""

import time
from contextlib import ExitStack, closing
from typing import NamedTuple

from compat.differential.sequences import Setup, Side
from compat.differential.workers import Process, call_locks
from support.dropins import PREFIX
from support.helpers import calls_of, occupy, refresh_stats

from redlock_fast.testing import LocalMasters

_SETUP = Setup([[(100, False)]], retries=0, decode=False, tls=False, direct=False)
POLL_S = 0.025  # a waiter may always poll this often, also if its original is only notified
SETTLED_S, COUNTED_S = 10, 5  # of a long wait


class Refusal(NamedTuple):
    results: set
    seconds: float
    attempts: int  # on one server


def measure(library, side, admins, times, verb, *args):
    """Make a call so many times, on open connections."""
    key = PREFIX * side.direct + (library.prefix + side.name).encode()
    for admin in admins:
        admin.set(key, "rival")
    with closing(Process(call_locks, library, side, _SETUP, 0)) as process:

        def call(*words):
            process.pipe.send((0, 0, *words))
            return process.result()

        call("acquire")
        time.sleep(0.05)  # a call returns at a quorum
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
    """The commands a second that one server gets late in a long wait, for each module."""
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


def is_alike(theirs, ours, times, verb, *args):
    """The margins allow for random pauses, but not for a missing or doubled one."""
    if verb == "wait":
        least, most = theirs.attempts / 2, max(2 * theirs.attempts, ours.seconds / POLL_S)
    else:  # a call that retries may make one more attempt, when it has subscribed to releases
        least, most = theirs.attempts, theirs.attempts + times * (theirs.attempts > times)
    # A non-blocking acquire has no pause to miss: the original's time is only its CPU time.
    least_s = 0 if verb == "acquire" else 0.6 * theirs.seconds - 0.03
    return (
        ours.results == theirs.results
        and least <= ours.attempts <= most
        and least_s <= ours.seconds <= 1.6 * theirs.seconds + 0.05
    )
