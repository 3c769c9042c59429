"""Plans for locks whose token is known outside the client: asking, giving away, taking over."""

from __future__ import annotations

from functools import partial
from typing import Final

from redlock_fast._locking import fencing
from redlock_fast._locking.hold import HELD, Hold, new_hold
from redlock_fast._locking.label import token_of
from redlock_fast._locking.plan import ALL_MASTERS, STRAY_NS, Plan, Wait
from redlock_fast._locking.renewal.extend import new_extension
from redlock_fast._locking.renewal.turns import end_turn, take_turn
from redlock_fast._locking.request import BY_RETRIES, PLAIN, LockKind, Request
from redlock_fast._locking.session import Session, longest_ms
from redlock_fast._locking.telemetry import (
    EXTENDED,
    LOSSES,
    RELEASES,
    no_quorum,
    shown,
    unusable,
    why_no_quorum,
)
from redlock_fast._locking.waiting.contend import give_up
from redlock_fast._protocol.commands import ACQUIRE, ADOPT, OWNED, RELEASE, RETOKEN
from redlock_fast._protocol.round import Round, single_round
from redlock_fast._protocol.rules import (
    FOREVER,
    MIN_PAUSE_NS,
    NO,
    NO_QUORUM,
    NS_PER_MS,
    YES,
    is_quorum,
)

# Attempts to adopt a lock with a fence, which others may adopt at the same time.
MOST_ATTEMPTS: Final = 20
# A connection that has made no step for this long is not waited for.
_STALL_NS: Final = 250 * NS_PER_MS
_CONNECTING: Final = ("connecting", "greeting")


def look(
    session: Session, kind: int, key: bytes, token: bytes, asked: int, name: str | bytes = ""
) -> Plan[bool]:
    """Does a quorum hold our token (OWNED), or anything (LOCKED)? Raises `NoQuorum`."""
    make = partial(single_round, kind, session.engine.n, key, token, -1, asked)
    round = yield from session.call().run(make)
    if round.verdict(0) == NO_QUORUM:
        raise no_quorum(session.engine, round, "cannot tell who holds", name or key)
    return round.verdict(0) == YES


def await_delete(session: Session, release: Round, kind: LockKind) -> Plan[None]:
    """If a release had no connection to a quorum, wait until new ones have sent its deletes.

    The process may end next. A query behind the deletes shows that they were run; it asks all
    masters, since one that is down does not make the lock free. The deletes' own replies prove no
    loss, because they may have been run on the old connection too (rule 9).
    """
    call = session.call()
    if call.repeats(release, call.since_ns):
        key, token = (
            release.key_of(release.item_count - 1),
            release.token_of(release.item_count - 1),
        )
        yield from call.run(
            partial(single_round, kind.look, release.master_count, key, token, -1, ALL_MASTERS)
        )


def await_minority(session: Session, release: Round) -> Plan[None]:
    """Wait until a release has been sent to the masters that are connecting, unless they stall."""
    seen, until_ns = None, 0
    while due := release.asked & ~release.deleted & ~release.absent:
        now = yield None
        rows = [each.stats() for each in session.engine.topology.masters if due >> each.index & 1]
        steps = [(row["state"], row["replies"]) for row in rows if row["state"] in _CONNECTING]
        if steps != seen:
            seen, until_ns = steps, now + _STALL_NS
        if not steps or now >= until_ns:
            return
        yield Wait(now + MIN_PAUSE_NS)


def release_token(session: Session, key: bytes, token: bytes, name: str | bytes = "") -> Plan[bool]:
    """Release by token alone. A lock of this client with that token is lost. Raises `NoQuorum`."""
    if (hold := hold_with(session, key, token)) is not None:
        session.lose_all([hold], _loss(hold, session.refresh_deadline(hold)), False)
    round = single_round(RELEASE, session.engine.n, key, token, -1, ALL_MASTERS)
    return (yield from _run_release(session, round, name))


def release_as_holder(session: Session, round: Round, name: str | bytes) -> Plan[bool]:
    """As `release_token` for a drop-in, whose holders share tokens, and which reads the round.

    A lock of this client with that token ends too, but is lost only if the masters lack its key.
    """
    hold = hold_with(session, round.key_of(0), round.token_of(0))
    if hold is not None:
        session.expose(hold)  # so that it keeps its token
    if hold is None or session.detach(hold) is None:
        return (yield from _run_release(session, round, name))
    try:
        return (yield from _run_release(session, round, name))
    finally:
        session.detached(hold, _loss(hold, round.started_at) if round.verdict(0) == NO else "")


def hold_with(session: Session, key: bytes, token: bytes) -> Hold | None:
    """This client's lock or attempt with this key and token, if there is one."""
    hold: Hold | None = session.queues.holds.get(key)
    return hold if hold is not None and token_of(hold.token) == token else None


def _run_release(session: Session, round: Round, name: str | bytes) -> Plan[bool]:
    key, token = round.key_of(0), round.token_of(0)
    hold = session.partial_grants.holds.get(key)
    if hold is not None and token_of(hold.token) == token:
        session.cancel_repair(hold)
    round.apply_wait(FOREVER)  # unlike `release`, it has no result without the replies
    now = yield round
    yield from await_delete(session, round, PLAIN)
    if round.verdict(0) == NO:
        return False
    if round.verdict(0) == NO_QUORUM and (round.pending(0) or not round.interrupted):
        raise no_quorum(session.engine, round, "cannot release", name or key)
    session.engine.counters.count(RELEASES)
    session.queues.released(key, round, now, True)
    return True


def detach(session: Session, hold: Hold) -> Plan[bytes | None]:
    """Give a lock away after any extension under way. Returns its token; None if it has ended.

    An unanswered extension could still undo the next holder's, so a new one is sent behind it.
    The lock is lost if a majority replies to that, or to the change of its token, that the key is
    gone.

    Raises:
        NoQuorum: for that extension, or for the new token.
    """
    turn = Wait(FOREVER)
    call = session.call()
    try:
        yield from take_turn(session, [hold], turn)
        unanswered = session.is_unanswered(hold)
        while unanswered and hold.state is HELD:
            failed = yield from new_extension(session, [hold], 0, turn, call).run(is_patient=True)
            if failed is not None:
                what = f"cannot hand over lock {shown(hold.name)}: its last extension is unanswered"
                why = "could still undo another client's; extend it first"
                raise unusable(session.engine, failed, f"{what} and {why}", hold.name)
            expiry = session.expiry_of(hold)
            while hold.state is HELD and expiry.turns and expiry.turns[0] is not turn:
                yield turn  # a renewal has gone ahead
            unanswered = expiry.unanswered
        if hold.state is not HELD or session.refresh_deadline(hold) >= hold.deadline_ns:
            return None
        tokens = session.detach(hold)
    finally:
        end_turn([hold], turn)
    if tokens is None:
        return None
    value, new = tokens
    old = token_of(value)
    reason = ""
    try:
        if old != new:
            reason = yield from _replace_token(session, hold, old, new, call.since_ns)
        elif value != new:
            reason = yield from _remove_label(session, hold, new)
    finally:
        session.detached(hold, reason)
    return None if reason else new


def _remove_label(session: Session, hold: Hold, token: bytes) -> Plan[str]:
    """As `_replace_token` for a token that stays, and so is usable even if no quorum replies."""
    round = yield from session.call().run(
        partial(single_round, RETOKEN, session.engine.n, hold.key, token + token, -1, hold.reached)
    )
    return _loss(hold, session.driver.now()) if round.verdict(0) == NO else ""


def _loss(hold: Hold, now: int) -> str:
    """Why a lock is lost whose key a majority does not have."""
    return "foreign" if now < hold.deadline_ns else "expired"


def _replace_token(
    session: Session, hold: Hold, old: bytes, new: bytes, since_ns: int
) -> Plan[str]:
    """Give a detached lock's keys a new token. Returns why the lock is lost, or "" if it is not.

    Keys whose token no caller gets are deleted.
    """
    engine = session.engine
    call = session.call(BY_RETRIES, since_ns=since_ns)
    call.note_progress()
    unused = {old: hold.reached, new: hold.reached}  # the masters that may have each token
    try:
        while True:
            round = single_round(RETOKEN, engine.n, hold.key, old + new, -1, hold.reached)
            now = yield call.limit(round)
            if round.verdict(0) == YES:
                # The change may never reach the other masters, where no release would find the key.
                unused = {old: hold.reached & ~round.granted(0, FOREVER)}
                return ""
            if round.verdict(0) == NO:
                return _loss(hold, now)
            if not (next_ns := call.next_attempt_ns(round, now)):
                what = f"cannot hand over lock {shown(hold.name)}, so it is released"
                raise unusable(engine, round, f"{what}: {why_no_quorum(engine, round)}", hold.name)
            yield Wait(next_ns)
    finally:
        for token, masters in unused.items():
            if masters:
                round = single_round(RELEASE, engine.n, hold.key, token, -1, masters)
                round.lasts_ms = longest_ms(hold)
                engine.clean_up(round)


def adopt(
    session: Session,
    request: Request,
    name: str | bytes,
    key: bytes,
    token: bytes,
    asked: int = ALL_MASTERS,
) -> Plan[Hold | None]:
    """Take a lock over by one extension. None: no quorum holds its token. Raises `NoQuorum`.

    Others may adopt it at the same time. So a fence is good only if a quorum replies it, as no
    master gives a number twice.
    """
    engine = session.engine
    call = session.call()

    def make() -> Round:
        round = single_round(ADOPT, engine.n, key, session.labelled(token), request.ttl_ms, asked)
        session.prepare(round, request)
        return round

    for _ in range(MOST_ATTEMPTS):
        round = yield from call.run(make)
        hold = new_hold(request, name, round, 0)
        now = session.driver.now()
        if round.verdict(0) == NO_QUORUM:
            raise no_quorum(engine, round, "cannot adopt", name)
        round.note_request(call.since_ns - STRAY_NS)  # earlier rounds may still reach a master
        if request.fence and round.verdict(0) == YES:
            yield from fencing.seed(session, round, 0)
            now = yield None
            late = now >= round.started_at + session.settings.lasting_ns(request.ttl_ms)
            if not fencing.agree(session, hold) or late:
                continue
        if not session.grant_adopted(hold, now):
            engine.counters.count(LOSSES)
            is_minority = engine.n > 1 and round.verdict(0) == NO
            if is_minority or not session.settings.servers_decide:
                engine.clean_up(round)
            return None
        engine.counters.count(EXTENDED)
        session.expose(hold)
        return hold
    what = f"cannot adopt lock {shown(name)} with a fence: no quorum counted alike"
    raise unusable(engine, round, what, name)


def acquire_as(
    session: Session, request: Request, name: str | bytes, key: bytes, token: bytes
) -> Plan[Hold | None]:
    """Acquire a lock with a token that the caller has chosen; or adopt it, if it has that token.

    The same token may come again, and a late deletion of its last lock would delete this one's key
    (rule 3). So only masters are asked that have nothing of the kind left to carry out.

    Raises:
        NoQuorum: too few such masters, or no quorum of replies.
    """
    deletes: list[Round] = []
    try:
        return (yield from _acquire_as(session, request, name, key, token, deletes))
    finally:
        for round in deletes:  # once the servers are back, another client may have this token
            round.withdrawn = True


def _acquire_as(
    session: Session,
    request: Request,
    name: str | bytes,
    key: bytes,
    token: bytes,
    deletes: list[Round],
) -> Plan[Hold | None]:
    engine = session.engine
    call = session.call(request.wait_ns)
    make = partial(single_round, OWNED, engine.n, key, token, -1, ALL_MASTERS)
    while True:
        first = yield from call.run(make)
        now = session.driver.now()
        if engine.n > 1:  # as long again: slower masters are to have the key, too
            yield Wait(now + min(now - first.started_at, engine.timeouts.slow_ns))
        now = yield None  # masters that are ready were sent all deletions that they had refused
        settled = first.granted(0, now) | first.refused(0)  # they have answered all before it
        in_doubt = engine.topology.in_doubt(key, token, now - STRAY_NS, FOREVER)
        settled &= engine.topology.ready(now) & ~in_doubt
        if not is_quorum(settled, engine.n):
            if is_quorum(first.granted(0, now) | first.refused(0), engine.n):
                why = "a connection broke lately, and a delete of this token may still arrive"
                raise unusable(engine, first, f"cannot acquire lock {shown(name)}: {why}", name)
            raise no_quorum(engine, first, "cannot acquire", name)
        round = None
        if first.verdict(0) == YES:
            if adopted := (yield from adopt(session, request, name, key, token, settled)):
                return adopted
        else:
            round = single_round(ACQUIRE, engine.n, key, token, request.ttl_ms, settled)
            hold = new_hold(request, name, round, 0)
            session.expose(hold)
            try:
                now = yield call.limit(round)
                if round.lacks_quorum() and session.settings.servers_decide:
                    deletes.append(
                        single_round(RELEASE, engine.n, key, token, -1, round.reached(0))
                    )
                    engine.clean_up(deletes[-1])
                    yield None
                    if round.interrupted:  # a new connection sends the delete before this query
                        yield from session.call().run(make)
                elif session.judge(hold, now, call.since_ns):
                    return hold
            except BaseException:
                session.abandon(hold)
                raise
        now = session.driver.now()
        if not (next_ns := call.next_attempt_ns(round or first, now)):
            give_up(session, name, key, round, call.since_ns, now)
            return None
        yield Wait(next_ns)
