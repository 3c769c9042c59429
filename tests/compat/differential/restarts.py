"""Sequences in which all servers restart while a call waits for their replies.

Whether a client's `Retry` outlasts that depends on the version of redis-py.
"""

from compat.differential.sequences import CUT_OFF, Setup, Step

SETUP = Setup([[(100, False)]] * 2, retries=50, decode=False, tls=False, direct=False)
_CALLS = (("acquire",), ("release",), ("reacquire",), ("extend",), ("locked",))


def cases(library):
    """Yield lists of calls. A restart interrupts the last call; the earlier ones prepare for it."""
    if library.drop_in == "aioredlock":  # aioredlock itself does not support redis-py's `Retry`
        return
    warm_up = [("acquire",), ("release",)]
    for call in _CALLS:
        if call in library.calls:
            yield [*warm_up, *[("acquire",)] * (call != ("acquire",)), call]
    if ("acquire", "chosen") in library.calls:
        yield [*warm_up, ("acquire", "chosen"), ("release",)]


def steps_of(library, calls):
    steps = [Step(0, 0, 0, verb, args, None, library.servers) for verb, *args in calls]
    steps[-1].fault = CUT_OFF
    return steps


def is_alike(step):
    """Return whether both libraries agree on the result and on whether the lock is held.

    "Held" means that a majority of the servers has the key. Single servers may differ, because a
    drop-in's call returns as soon as a majority is running again.
    """
    held = [2 * sum(owner is not None for owner, _ in row) > len(row) for row in step.after]
    return step.fault == CUT_OFF and step.results[0] == step.results[1] and held[0] == held[1]
