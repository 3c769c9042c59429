"""Admits one adopter of a detached lock at a time, by a second lock: the claim.

The claim is acquired before the adoption begins, and released after the adopted lock's key is gone.
If those rounds overlapped, a duplicate could adopt a key that is about to be deleted.
"""

from typing import Final, cast

from redlock_fast._locking.batch import first_lost, release_many, send_releases
from redlock_fast._locking.hold import CLAIM_SUFFIX, FOREIGN, RELEASED, Hold
from redlock_fast._locking.kinds.group import acquire_all
from redlock_fast._locking.plan import Plan
from redlock_fast._locking.request import Request
from redlock_fast._locking.session import Session
from redlock_fast._locking.telemetry import shown, unusable
from redlock_fast._locking.transfer import adopt
from redlock_fast.errors import LockEnded, RedlockError

# The claim's longest ttl, and so how long a killed adopter can keep the next one out.
CLAIM_MS: Final = 10_000


def adopt_alone(
    session: Session, request: Request, name: str | bytes, key: bytes, token: bytes
) -> Plan[list[Hold]]:
    """Acquire the claim, adopt the lock, and return both. A failure leaves the lock's key.

    Raises:
        NotAcquired: another adopter had the claim until the wait was over.
        LockEnded: no quorum has the token.
        NoQuorum, RuntimeError: as for `contend.contend`.
    """
    claim_name = name + CLAIM_SUFFIX if isinstance(name, bytes) else name + CLAIM_SUFFIX.decode()
    claiming = Request(min(request.ttl_ms, CLAIM_MS), request.wait_ns)
    adopting = Request(request.ttl_ms, 0, fence=request.fence)
    claim = hold = None
    try:
        (claim,) = yield from acquire_all(session, claiming, {key + CLAIM_SUFFIX: claim_name})
        hold = yield from adopt(session, adopting, name, key, token, is_claimed=True)
        if hold is None:
            yield from release_many(session, [claim], True)
            raise LockEnded(f"cannot adopt lock {shown(name)}: it has expired, or was released")
        if first_lost(session, [claim]):
            text = f"cannot adopt lock {shown(name)}: its second lock was lost meanwhile"
            raise unusable(session.engine, hold.acquire_round, text)
        hold.claim = claim
        return [claim, hold]
    except BaseException as error:
        session.abandon_all([hold])
        send_releases(session, [claim])
        if isinstance(error, RedlockError):
            error.resource = name
        raise


def settle_claim(session: Session, hold: Hold, has_waited: bool) -> None:
    """Leave the claim's key to expire if it already has, or if the lock's delete may come late.

    The block calls this between the release of its lock, `hold`, and that of the claim.

    Args:
        has_waited: false if that was interrupted. The claim is then deleted right behind the lock.
    """
    claim = cast(Hold, hold.claim)
    now = session.deadlines.refresh(claim)
    stays = now >= claim.deadline_ns or (has_waited and hold.is_release_pending(now))
    if stays and session.begin_detach(claim) is not None:
        session.finish_detach(claim, "")


def lose_with_claim(session: Session, hold: Hold) -> bool:
    """Return whether a released lock is lost, as its claim's release has found that key gone."""
    if is_lost := cast(Hold, hold.claim).reason == FOREIGN and hold.state is RELEASED:
        session.lose_released(hold)
    return is_lost
