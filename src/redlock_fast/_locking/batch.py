# cython: annotation_typing=True
"""Plans that acquire or release many locks in one round."""

# Compiled by Cython, with the C types of batch.pxd and of the annotations.

from collections.abc import Iterable, Mapping, Sequence
from itertools import islice

import cython

from redlock_fast._locking.by_token import await_delete
from redlock_fast._locking.call import Call
from redlock_fast._locking.hold import EXPIRED, HELD, Hold, new_hold
from redlock_fast._locking.plan import ALL_MASTERS, SLICE, Plan, Wait
from redlock_fast._locking.request import Request
from redlock_fast._locking.session import Session
from redlock_fast._locking.telemetry import no_quorum
from redlock_fast._platform.threads import let_others_run
from redlock_fast._protocol.round.round import Round, new_round
from redlock_fast._protocol.round.rules import FOREVER, NO, NO_QUORUM, NO_TTL
from redlock_fast._protocol.wire.commands import ACQUIRE


def acquire_many(
    session: Session, request: Request, names: list[str | bytes], keys: list[bytes]
) -> Plan[list[Hold | None]]:
    """Acquire several locks. Returns a `Hold` for each, or None if another client holds it.

    Failed attempts are retried as `request` allows, while the granted locks still have half of
    their validity.

    Raises:
        NoQuorum: some attempt had no quorum of usable replies. No lock is held then.
    """
    engine = session.engine
    call = session.call(request.wait_ns)
    holds: list[Hold | None] = [None] * len(keys)
    left = list(range(len(keys)))
    round: Round | None = None
    now: cython.longlong
    since_ns: cython.longlong = call.since_ns
    deadline_ns: cython.longlong = FOREVER
    try:
        while True:
            tokens = session.labelled_tokens(len(left))
            wanted = [keys[j] for j in left]
            round = new_round(ACQUIRE, engine.n, wanted, tokens, request.ttl_ms, ALL_MASTERS)
            session.prepare(round, request)
            now = yield call.limit(round)
            rest, now, first_ns = yield from _grant_all(
                session, request, names, left, holds, round, now
            )
            deadline_ns = min(deadline_ns, first_ns)
            last, round = round, None
            if not rest:
                break
            engine.clean_up(last, [item for item in rest if last.needs_delete(item)])
            left = [left[item] for item in rest]
            next_ns = call.next_attempt_ns(last, now)
            if not 0 < next_ns <= deadline_ns - session.settings.lasting_ns(request.ttl_ms) // 2:
                break
            yield Wait(next_ns)
        verdicts = [last.verdict(item) for item in rest]
        is_late = NO_QUORUM not in verdicts
        if set(verdicts) - {NO} or now >= deadline_ns:
            name = names[0 if is_late else left[verdicts.index(NO_QUORUM)]]
            raise session.recorder.failure(name, keys[0], last, is_late, since_ns, now)
        if request.fence:
            yield from _fence_all(session, holds, names[0])
    except BaseException:
        if round is not None:
            engine.clean_up(round)
        session.abandon_all(holds)
        raise
    _count_all(session, holds, keys, since_ns, now)
    return holds


def _grant_all(
    session: Session,
    request: Request,
    names: list[str | bytes],
    indexes: list[int],
    holds: list[Hold | None],
    round: Round,
    now: cython.longlong,
) -> Plan[tuple[list[int], int, int]]:
    """Store a round's granted locks in `holds`. `indexes` has each item's place there.

    Returns:
        The items that were not granted, the time, and the first deadline of the others.
    """
    hold: Hold
    item: cython.int
    deadline_ns: cython.longlong = FOREVER
    rest: list[int] = []
    for item, index in enumerate(indexes):
        hold = new_hold(request, names[index], round, item)
        if session.grant(hold, now):
            holds[index] = hold
            deadline_ns = min(deadline_ns, hold.deadline_ns)
        else:
            rest.append(item)
        if item % SLICE == SLICE - 1:
            now = yield Wait(0)
    return rest, now, deadline_ns


def _fence_all(session: Session, holds: list[Hold | None], name: str | bytes) -> Plan[None]:
    if granted := [hold for hold in holds if hold]:
        failed = yield from session.fencing.confirm(granted)
        if failed is not None:
            raise no_quorum(session.engine, failed, "cannot get a fence for", name)


def _count_all(
    session: Session,
    holds: list[Hold | None],
    keys: list[bytes],
    since_ns: cython.longlong,
    now: cython.longlong,
) -> None:
    hold: Hold | None
    item: cython.int
    for item, hold in enumerate(holds):
        if hold is None:
            session.recorder.count_refusal(keys[item], since_ns, now)
        else:
            session.recorder.count_grant(hold, since_ns, now)


def try_in_order(
    session: Session,
    request: Request,
    call: Call,
    names: Mapping[bytes, str | bytes],
    keys: list[bytes],
    held: list[Hold],
) -> Plan[tuple[list[Hold], Round] | None]:
    """Try keys in one round, and add those before the first that fails to `held`.

    Returns:
        None if all were granted. Otherwise the attempts from the first failure on, and the round
        that explains that failure.
    """
    count: cython.int = 0
    kept: cython.int = 0
    tokens = session.labelled_tokens(len(keys))
    round = new_round(ACQUIRE, session.engine.n, keys, tokens, request.ttl_ms, ALL_MASTERS)
    session.prepare(round, request)
    holds = [new_hold(request, names[key], round, item) for item, key in enumerate(keys)]
    try:
        now = yield call.limit(round)
        call.note(round, now)
        while count < len(holds) and session.judge(holds[count], now, call.since_ns):
            count += 1
            let_others_run(count)
        if request.fence and count:
            failed = yield from session.fencing.confirm(holds[:count])
            if failed is not None:
                return holds[:1], failed
        held += holds[:count]
        kept = count
    finally:
        session.abandon_all(holds[kept:])
    return (holds[kept:], round) if kept < len(holds) else None


def first_lost(session: Session, holds: list[Hold]) -> Hold | None:
    """Return the first of these locks that has ended or expired, or None."""
    hold: Hold
    for hold in holds:
        if hold.state is HELD and session.deadlines.refresh(hold) >= hold.deadline_ns:
            session.lose(hold, EXPIRED)
        if hold.state is not HELD:
            return hold
    return None


def release_many(
    session: Session, holds: Sequence[Hold | None], confirm: object
) -> Plan[list[bool]]:
    """Release locks. Returns, for each lock, whether it was held until the release.

    The locks count as released from the plan's first step, even if the plan is interrupted.

    Args:
        confirm: wait for the replies. If false, the deletes are only sent.
    """
    hold: Hold | None
    item: cython.int
    command: cython.int = 0
    asked: cython.uint = 0
    lasts_ms: cython.longlong = 0
    now: cython.longlong = session.driver.now()
    keys, tokens = [], []
    held: list[Hold] = []
    for hold in holds:
        if hold is not None and hold.state is HELD:
            if held and hold.request.kind.release != command:
                return (yield from _release_mixed(session, holds, confirm))
            command = hold.request.kind.release
            if now >= hold.deadline_ns:
                session.deadlines.refresh(hold)
            held.append(hold)
            keys.append(hold.key)
            tokens.append(hold.token)
            asked |= hold.reached
            lasts_ms = max(lasts_ms, hold.longest_ms())
    if not held:
        return [False] * len(holds)
    round = new_round(command, session.engine.n, keys, tokens, NO_TTL, asked)
    round.lasts_ms = lasts_ms
    # Atomic: all locks are still held, and end together.
    for hold in held:
        # Another thread may have ended the lock meanwhile, and handed its token over.
        if hold.state is not HELD:
            return (yield from release_many(session, holds, confirm))
    for item, hold in enumerate(held):
        session.mark_released(hold, round, item, now)
    for hold in held:
        session.announce_end(hold)
    if len(held) >= SLICE:  # a smaller batch leaves a small table, which the next one can use
        session.index.shrink()
    confirmed = False
    results: list[bool] = []
    rest = iter(holds)
    try:
        if confirm:
            now = yield round
            confirmed = True
            if round.may_retry:
                yield from await_delete(session, round, held[0].request.kind)
        else:
            session.engine.clean_up(round)
            yield None
        for _ in range(len(holds) // SLICE):
            results += _released(session, islice(rest, SLICE), round, now, confirmed)
            yield Wait(0)
    finally:
        results += _released(session, rest, round, now, confirmed)
    return results


def _released(
    session: Session,
    holds: Iterable[Hold | None],
    round: Round,
    now: cython.longlong,
    confirmed: cython.bint,
) -> list[bool]:
    hold: Hold | None
    results = []
    interrupt = None
    if not confirmed:  # the replies may be from any time until now, also from after a deadline
        now = session.driver.now()
    for hold in holds:
        try:
            results.append(
                hold is not None
                and hold.release_round is round
                and session.finish_release(hold, round, now, confirmed)
            )
        except BaseException as error:  # noqa: BLE001 - raised once all losses are reported
            interrupt = error
    if interrupt is not None:
        raise interrupt
    return results


def _release_mixed(
    session: Session, holds: Sequence[Hold | None], confirm: object
) -> Plan[list[bool]]:
    """Release a mix of read locks and exclusive locks, in one round for each kind.

    The read locks count as released only from the second round on.
    """
    readers = [hold if hold and hold.request.kind.shared else None for hold in holds]
    others = [hold if hold and not hold.request.kind.shared else None for hold in holds]
    try:
        first = yield from release_many(session, others, confirm)
    except BaseException:
        send_releases(session, readers)
        raise
    second = yield from release_many(session, readers, confirm)
    return [one or other for one, other in zip(first, second, strict=True)]


def send_releases(session: Session, holds: Sequence[Hold | None]) -> None:
    """Release locks from code that cannot yield. The driver's next step sends the deletes."""
    for _ in release_many(session, holds, False):
        pass
