"""Acquire a lock with a token that the caller has chosen, which may come again (rule 3).

For drop-ins whose originals allow it. The library's own tokens are fresh ones.
"""

from __future__ import annotations

from typing import Any, Final

from redlock_fast._locking import plan
from redlock_fast._locking.hold import Settings
from redlock_fast._locking.plan import Plan
from redlock_fast._locking.retry import Pauses
from redlock_fast._protocol import rules
from redlock_fast._protocol.fleet import Fleet
from redlock_fast._protocol.round import single_round
from redlock_fast._protocol.rules import YES

# A master that answers has read by then what connections that are gone had brought it.
STRAY_NS: Final = 60_000 * rules.NS_PER_MS


def acquire_as(
    fleet: Fleet, settings: Settings, key: bytes, secret: bytes, ttl_ms: int
) -> Plan[Any]:
    """Acquire a lock with a token that the caller has chosen; or adopt it, if that signs it.

    The same token may come again, and a late deletion of its last lock would delete this one's key
    (rule 3). So only masters are asked that have nothing of the kind left to carry out.

    Returns:
        The lock, or None if it is already held.

    Raises:
        NoQuorum: too few such masters, or no quorum of answers.
    """
    pauses = Pauses(settings, None)
    since_ns = 0
    while True:
        first = single_round(plan.OWNED, fleet.n, key, secret, -1, plan.ALL_MASTERS)
        now = yield first
        since_ns = since_ns or plan.began(first)
        yield now - first.start_ns  # as long again: slower masters are to have the key, too
        now = yield None  # (Masters that are ready were sent all deletions that they had refused.)
        settled = first.granted(0, now) | first.refused(0)  # it has answered all that came before
        settled &= fleet.ready(now) & ~fleet.adrift(now - STRAY_NS)
        if 2 * settled.bit_count() <= fleet.n:
            raise plan.no_quorum(fleet, first, "cannot acquire")
        if first.verdict(0) == YES:
            round = single_round(plan.EXTEND, fleet.n, key, secret, ttl_ms, settled)
            now = yield round
            hold = plan.adopted(fleet, settings, round, now)
        else:
            round = single_round(plan.ACQUIRE, fleet.n, key, secret, ttl_ms, settled)
            try:
                now = yield round
            except BaseException:
                fleet.clean_up(round)
                raise
            hold = plan.granted(fleet, settings, round, now, since_ns)
        if hold is not None:
            hold.told = True
            return hold
        pause = pauses.after(round.start_ns, now)
        if pause < 0:
            plan.give_up(fleet, round, since_ns, now)
            return None
        yield pause
