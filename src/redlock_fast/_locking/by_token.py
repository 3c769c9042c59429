"""Plans that query, release, detach, adopt or acquire a lock by a token that the program knows."""

from __future__ import annotations

from functools import partial
from typing import Final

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

# The most attempts to adopt a lock with a fencing token; concurrent adopters can make them fail.
MOST_ATTEMPTS: Final = 20
# `await_minority` stops waiting when no connection has made progress for this long.
_STALL_NS: Final = 250 * NS_PER_MS
_CONNECTING: Final = ("connecting", "greeting")


def look(
    session: Session, kind: int, key: bytes, token: bytes, asked: int, name: str | bytes = ""
) -> Plan[bool]:
    """Ask whether a quorum has `token` (OWNED) or any value (LOCKED). Raises `NoQuorum`."""
    make = partial(single_round, kind, session.engine.n, key, token, -1, asked)
    round = yield from session.call().run(make)
    if round.verdict(0) == NO_QUORUM:
        raise no_quorum(session.engine, round, "cannot tell who holds", name or key)
    return round.verdict(0) == YES


def await_delete(session: Session, release: Round, kind: LockKind) -> Plan[None]:
    """After a release whose connections broke, wait until its deletes are resent and have run.

    The process may exit right after the release. The reply to a query sent after the deletes shows
    that they have run. The query goes to all masters, since a master that is down does not make the
    lock free. The deletes' own replies prove no loss, because the deletes may have run on the old
    connection too (rule 9).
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
    """Release a lock by its token; a local holder of that token loses it. Raises `NoQuorum`."""
    if (hold := hold_with(session, key, token)) is not None:
        session.lose_all([hold], _loss(hold, session.refresh_deadline(hold)), False)
    round = single_round(RELEASE, session.engine.n, key, token, -1, ALL_MASTERS)
    return (yield from _run_release(session, round, name))


def release_as_holder(session: Session, round: Round, name: str | bytes) -> Plan[bool]:
    """Release by token for a drop-in, which supplies `round` so that it can read the votes.

    A drop-in's holders share tokens. So a local lock with that token ends too, but unlike in
    `release_token`, it counts as lost only if the masters lack its key.
    """
    hold = hold_with(session, round.key_of(0), round.token_of(0))
    if hold is not None:
        session.expose(hold)  # so that `detach` does not replace the token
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
    round.apply_wait(FOREVER)  # unlike `Lock.release`, this call's result needs the replies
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
    """Detach a lock so that another client can adopt it. Returns its token; None if it has ended.

    This first waits for extensions in progress. An unanswered extension could later overwrite the
    next holder's ttl, so a new extension is sent after it and awaited. The lock is lost if a
    majority replies to that extension, or to the token change, that the key is gone.

    Raises:
        NoQuorum: no quorum confirmed that extension, or the new token.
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
                yield turn  # wait for a renewal that has overtaken this call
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
    """Remove the label from a detached lock's keys. Returns why the lock is lost, or "".

    The token does not change, so it is usable even if no quorum replies.
    """
    round = yield from session.call().run(
        partial(single_round, RETOKEN, session.engine.n, hold.key, token + token, -1, hold.reached)
    )
    return _loss(hold, session.driver.now()) if round.verdict(0) == NO else ""


def _loss(hold: Hold, now: int) -> str:
    """Return the `Hold.reason` for a lock whose key is missing on a majority."""
    return "foreign" if now < hold.deadline_ns else "expired"


def _replace_token(
    session: Session, hold: Hold, old: bytes, new: bytes, since_ns: int
) -> Plan[str]:
    """Give a detached lock's keys a new token. Returns why the lock is lost, or "" if it is not.

    Keys that may be left with a token which the caller does not get are deleted.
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
                # Delete the old token where the change is unconfirmed: a release with the new token
                # would miss it.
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
    """Adopt a lock by extending it. Returns None if no quorum has the token. Raises `NoQuorum`.

    Other clients may adopt it at the same time. No master issues a counter value twice, so a
    fencing token is accepted only if a quorum replied with exactly that value.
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
        # Recently lost commands for this token may still run, so count their doubts too.
        round.note_request(call.since_ns - STRAY_NS)
        if request.fence and round.verdict(0) == YES:
            yield from session.fencing.seed(round, 0)
            now = yield None
            late = now >= round.started_at + session.settings.lasting_ns(request.ttl_ms)
            if not session.fencing.agree(hold) or late:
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
    """Acquire a lock with a caller-chosen token, or adopt it if the key already has that token.

    The token may be reused, and a late delete from its previous lock would delete the new key (rule
    3). So the SET goes only to masters that have no such delete left to run.

    Raises:
        NoQuorum: too few such masters, or no quorum of replies.
    """
    deletes: list[Round] = []
    try:
        return (yield from _acquire_as(session, request, name, key, token, deletes))
    finally:
        # Stop retrying the deletes: after an outage, another client may be using this token.
        for round in deletes:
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
        if engine.n > 1:  # wait one more round trip, so that slower masters get the key too
            yield Wait(now + min(now - first.started_at, engine.timeouts.slow_ns))
        # Poll, so that every ready master is sent the pending deletes that it refused earlier.
        now = yield None
        # A master that replied to the query has also run all earlier commands.
        settled = first.granted(0, now) | first.refused(0)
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
