"""The plan that makes sure that one of several simultaneous callers gets a free lock (rule 4).

Each of them may win its nearest masters, and none a quorum. A refused caller that some master has
granted therefore asks whose keys are in its way, and tries again unless they are there to stay.
That query only says whether to try again: the result of the call is that of its last attempt.
"""

from __future__ import annotations

from typing import Final

from redlock_fast._locking.hold import Hold
from redlock_fast._locking.plan import Plan, Wait
from redlock_fast._locking.waiting.waiter import Waiter
from redlock_fast._protocol.commands import FINGERPRINT
from redlock_fast._protocol.round import Round
from redlock_fast._protocol.rules import FOREVER, NS_PER_MS, is_quorum, quorum

MAX_RETRIES: Final = 8
# Attempts collide unless they are about a round trip apart. So a pause is drawn from this many
# round trips, or from a range that doubles between these two if that is longer.
_PAUSE_TRIPS: Final = 4
_FIRST_PAUSE_NS: Final = 2 * NS_PER_MS
_MAX_PAUSE_NS: Final = 100 * NS_PER_MS


def retry_split(waiter: Waiter, refused: Hold) -> Plan[bool]:
    """Go on with a call whose last attempt `may_be_split`. Returns whether it gets the lock."""
    session, call = waiter.session, waiter.call
    attempt = refused.acquire_round
    earlier: Round | None = None
    for retry in range(MAX_RETRIES):
        if not call.left_ns(session.driver.now()):
            break
        call.note_progress()
        query = yield from waiter.query(FINGERPRINT, [refused.key], b"")
        now = session.driver.now()
        if _is_taken(query, earlier, attempt) or not call.left_ns(now):
            break
        longest_ns = max(min(_FIRST_PAUSE_NS << retry, _MAX_PAUSE_NS), _pause_ns(attempt))
        yield Wait(now + int(min(longest_ns, call.left_ns(now)) * session.settings.jitter()))
        call.note_progress()
        if (yield from waiter.attempt(refused.key)) and (yield from waiter.confirm_fence()):
            return True
        hold = waiter.hold
        if hold is None or waiter.last is not hold.acquire_round or not hold.may_be_split():
            break
        attempt, earlier = hold.acquire_round, query
    return False


def _is_taken(query: Round, earlier: Round | None, attempt: Round) -> bool:
    """Has one token a quorum, or do keys that outlast an attempt leave none to be had?

    Of two callers, only one can have an attempt that outlasts the other's. So the other goes on.

    Args:
        earlier: the query before `attempt`, if there was one.
    """
    found = _masters_by_token(query)
    if any(is_quorum(masters, query.master_count) for masters in found.values()):
        return True
    if earlier is None:
        return False
    usable = attempt.granted(0, FOREVER) | attempt.refused(0)
    for token, masters in _masters_by_token(earlier).items():
        if token in found:
            usable &= ~masters
    return not is_quorum(usable, query.master_count)


def _masters_by_token(query: Round) -> dict[int, int]:
    """For each fingerprint, the bits of the masters that have replied with it so far."""
    found: dict[int, int] = {}
    for master, fingerprint in query.counts[0].copy().items():
        found[fingerprint] = found.get(fingerprint, 0) | 1 << master
    return found


def _pause_ns(attempt: Round) -> int:
    """`_PAUSE_TRIPS` times as long as a quorum took to reply to an attempt."""
    times = sorted(ms for _, _, ms in attempt.outcomes() if ms is not None)
    return int(_PAUSE_TRIPS * NS_PER_MS * max(times[: quorum(attempt.master_count)], default=0))
