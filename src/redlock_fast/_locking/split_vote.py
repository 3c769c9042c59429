"""The plan that makes sure that one of several simultaneous callers of `try_lock` wins."""

from __future__ import annotations

from typing import Final

from redlock_fast._locking.hold import HELD, Hold
from redlock_fast._locking.holder import UNKNOWN, find_holder
from redlock_fast._locking.plan import Plan, Wait
from redlock_fast._locking.session import Session, began_ns
from redlock_fast._locking.waiting.contend import run
from redlock_fast._locking.waiting.waiter import Waiter
from redlock_fast._protocol.rules import NS_PER_MS

MAX_RETRIES: Final = 8
_FIRST_PAUSE_NS: Final = 2 * NS_PER_MS
_MAX_PAUSE_NS: Final = 100 * NS_PER_MS


def may_be_split(hold: Hold | None) -> bool:
    """Was a single attempt refused, but not by every master, so that perhaps no caller has won?"""
    if hold is None or hold.state is HELD or hold.request.wait_ns != 0:
        return False
    return hold.acquire_round.refused(hold.item).bit_count() < hold.acquire_round.master_count


def retry_split(session: Session, refused: Hold) -> Plan[Hold | None]:
    """Retry such an attempt until a quorum has one holder. Returns and raises as `contend` does."""
    name, key = refused.name, refused.key
    hold: Hold | None = refused
    call = session.call(since_ns=began_ns(refused))
    for retry in range(MAX_RETRIES):
        asked_ns = session.driver.now()
        call.note_progress()
        holder = yield from find_holder(session, name, key, call)
        if holder is not None and holder is not UNKNOWN:
            break
        # Attempts collide unless they are more than a round trip apart.
        now = session.driver.now()
        longest_ns = max(min(_FIRST_PAUSE_NS << retry, _MAX_PAUSE_NS), 4 * (now - asked_ns))
        yield Wait(now + int(min(longest_ns, call.left_ns(now)) * session.settings.jitter()))
        call.note_progress()
        waiter = Waiter(session, refused.request, name, key, None, call)
        hold = yield from run(waiter, waiter.wait(key, (key,)))
        if not may_be_split(hold) or not call.left_ns(session.driver.now()):
            break
    return hold
