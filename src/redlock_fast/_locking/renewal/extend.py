# cython: annotation_typing=True
"""Plans that extend locks: for their holders, and by the schedule.

Extensions of one lock are made one after the other. Else their commands could overtake each other,
and a longer one be believed that a shorter one has undone. The exception is a renewal that is late
because the holder's own extension is stuck in a blocked loop or hub: it keeps that one's terms.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import cython

from redlock_fast._locking.call import Call
from redlock_fast._locking.hold import HELD, Hold
from redlock_fast._locking.plan import SLICE, Plan, Wait
from redlock_fast._locking.renewal.expiry import Expiry
from redlock_fast._locking.renewal.jobs import Jobs
from redlock_fast._locking.renewal.repair import repair_key
from redlock_fast._locking.session import Session
from redlock_fast._locking.telemetry import log_lock, may_warn, no_quorum
from redlock_fast._protocol.commands import RENEW
from redlock_fast._protocol.round import Round, new_round
from redlock_fast._protocol.rules import FOREVER, NO, YES

_CAPPED: Final = (
    "was extended, but not for the whole ttl: a shorter extension was lost with its connection, "
    "and the server may still run it"
)
_OVERDUE: Final = "may be lost: no renewal was confirmed within its ttl. Renewal goes on"


def extend(
    session: Session, holds: Sequence[Hold | None], ttl_ms: int | None, many: object = True
) -> Plan[list[bool]]:
    """Extend locks to `ttl_ms` from now on, or each to its own ttl. False for each that is lost.

    Raises:
        NoQuorum: some had no quorum of replies, and are held until their deadlines. If `many`, it
            has the result of each.
        RuntimeError: see `take_turn`.
    """
    held = [hold for hold in holds if hold is not None]
    outcomes: dict[Hold | None, bool | None] = {}
    turn = Wait(FOREVER)
    call = session.call()
    try:
        yield from take_turn(session, held, turn)
        failed = yield from extend_in_turn(session, held, ttl_ms, turn, call, outcomes)
    finally:
        end_turn(held, turn)
    results = [outcomes.get(hold, False) for hold in holds]
    if failed is not None:
        name = next(hold.name for hold in held if outcomes.get(hold, False) is None)
        raise no_quorum(session.engine, failed, "cannot extend", name, results if many else None)
    return [result is True for result in results]


def extend_in_turn(
    session: Session,
    holds: list[Hold],
    ttl_ms: int | None,
    turn: Wait,
    call: Call,
    outcomes: dict[Hold | None, bool | None],
    is_patient: bool = False,
) -> Plan[Round | None]:
    """The part of a manual extension after `take_turn`. Arguments and result: see `_extend`.

    Args:
        is_patient: repeat a round that has waited for a third of the ttl. Not for a holder that is
            at work, which needs the rest of its validity to stop.
    """
    try:
        if any(map(_awaits_renewal, holds)):
            session.driver.catch_up()  # new terms would discard the replies that are still unread
        if any(session.expiry_of(hold).unanswered for hold in holds):
            call.note_silence()
        unknown = holds
        while True:
            failed = yield from _extend(session, unknown, ttl_ms, turn, call, outcomes)
            if failed is None or (failed.outage and not is_patient):
                return failed
            if not call.repeats(failed, session.driver.now()):
                return failed
            unknown = [hold for hold in holds if outcomes.get(hold, False) is None]
            outcomes.update(dict.fromkeys(unknown, False))
    finally:
        _retry_rest(session, holds, outcomes)
        if session.due_ns() != FOREVER:
            session.driver.call_at(session.due_ns())


def _awaits_renewal(hold: Hold) -> bool:
    """Is a reply to the native renewer due?"""
    handle = None if hold.expiry is None else hold.expiry.handle
    return handle is not None and handle.in_flight


def renew(session: Session, holds: list[Hold], jobs: Jobs) -> Plan[None]:
    """Renew locks that are due, and put them back into the schedule."""
    outcomes: dict[Hold | None, bool | None] = {}
    turn = Wait(FOREVER)
    try:
        for turns in _turns_of(session, holds, turn):
            turns.insert(0, turn)
        yield from _extend(session, holds, None, turn, jobs, outcomes)
    finally:
        end_turn(holds, turn)
    _retry_rest(session, holds, outcomes)
    if session.settings.servers_decide:
        for hold in holds:
            is_overdue = hold.state is HELD and session.expiry_of(hold).overdue
            if is_overdue and may_warn(session.warned, _OVERDUE, session.driver.now()):
                log_lock(hold.name, _OVERDUE)


def _retry_rest(
    session: Session, holds: list[Hold], outcomes: dict[Hold | None, bool | None]
) -> None:
    now = session.driver.now()
    for hold in holds:
        if not outcomes.get(hold):
            session.schedule.retry(hold, now)


def take_turn(session: Session, holds: list[Hold], turn: Wait) -> Plan[None]:
    """Wait until earlier extensions of these locks are over. `end_turn` must follow in any case.

    Raises:
        RuntimeError: a signal handler has interrupted one of them, in this very thread.
    """
    queues = _turns_of(session, holds, turn)
    for turns in queues:  # all at once, so that two batches cannot wait for each other
        turns.append(turn)
    for turns in queues:
        while turns[0] is not turn:
            yield turn


def _turns_of(session: Session, holds: list[Hold], turn: Wait) -> list[list[Wait]]:
    expiry: Expiry
    turn.caller = session.driver.caller()
    queues: list[list[Wait]] = []
    for hold in holds:
        expiry = session.expiry_of(hold)
        if expiry.turns is None:
            empty: list[Wait] = []
            expiry.turns = empty if expiry.turns is None else expiry.turns
        for other in expiry.turns:
            if other.caller == turn.caller:
                raise RuntimeError("cannot extend a lock from within an extension of it")
        queues.append(expiry.turns)
    return queues


def end_turn(holds: list[Hold], turn: Wait) -> None:
    """Let the next extension of each lock go on."""
    hold: Hold
    for hold in holds:
        turns = None if hold.expiry is None else hold.expiry.turns
        if turns and turn in turns:
            turns.remove(turn)
            if turns:
                turns[0].notify()


def _extend(
    session: Session,
    holds: list[Hold],
    ttl_ms: int | None,
    turn: Wait,
    caller: Call | Jobs,
    outcomes: dict[Hold | None, bool | None],
) -> Plan[Round | None]:
    """Extend locks whose turn it is, and repair their keys. Returns a round without a quorum.

    Args:
        caller: the call of a manual extension; the jobs of `maintain` for a renewal.
        outcomes: gets True for each lock that is extended, and None where that is not known.
    """
    hold: Hold
    expiry: Expiry
    round: Round
    item: cython.int
    manual: cython.bint = isinstance(caller, Call)
    engine = session.engine
    now: cython.longlong = yield None
    # By command, and by who may vote: a master that refused one lock may well hold another.
    groups: dict[tuple[int, int], tuple[list[Hold], list[int]]] = {}
    expired: list[Hold] = []
    for item, hold in enumerate(holds):
        while (turns := session.expiry_of(hold).turns) and turns[0] is not turn:
            now = yield turn  # a renewal has gone ahead, and the terms stay until it is over
        if hold.state is not HELD or not (manual or session.expiry_of(hold).renewed):
            continue
        if session.is_over(hold, now):
            expired.append(hold)
            continue
        ms = session.begin_extension(hold, ttl_ms or hold.ttl_ms, manual, now)
        only_longer = session.settings.servers_decide and not manual
        alike = RENEW if only_longer else hold.request.kind.extend, hold.voters()
        group, ttls = groups.get(alike) or groups.setdefault(alike, ([], []))
        group.append(hold)
        ttls.append(ms)
        if item % SLICE == SLICE - 1:
            now = yield Wait(0)
    failed = None
    foreign: list[Hold] = []
    capped: list[Hold] = []
    repairs: list[Plan[None]] = []
    try:
        for (command, voters), (group, ttls) in groups.items():
            keys, tokens = [hold.key for hold in group], [hold.token for hold in group]
            round = new_round(command, engine.n, keys, tokens, max(ttls), voters)
            round.ttls = ttls
            for hold in group:
                round.deadline_ns = min(round.deadline_ns, hold.deadline_ns)
            if isinstance(caller, Call):
                caller.limit(round)
            else:
                round.until_ns = max([hold.deadline_ns for hold in group])
                round.recurs = True
            now = yield round
            for item, hold in enumerate(group):
                if item % SLICE == SLICE - 1:
                    now = yield Wait(0)
                if hold.state is not HELD:
                    continue
                if session.is_over(hold, session.driver.now()):
                    expired.append(hold)
                elif round.verdict(item) == NO:
                    foreign.append(hold)
                elif round.verdict(item) == YES:
                    outcomes[hold] = True
                    expiry = session.expiry_of(hold)
                    if _is_superseded(expiry, round):
                        continue
                    missing = session.extended(hold, round, item, now)
                    if missing and missing & engine.topology.ready(now):
                        repairs.append(repair_key(session, hold, missing))
                    if manual and hold.deadline_ns < expiry.bound_ns(round.start_ns):
                        capped.append(hold)
                else:
                    outcomes[hold] = None
                    failed = round
    finally:
        session.lose_all(foreign, "foreign")
        session.lose_all(expired, "expired")
    if capped and may_warn(session.warned, _CAPPED, now):
        log_lock(capped[0].name, _CAPPED)
    if isinstance(caller, Call):
        for repair in repairs:
            yield from repair
    elif repairs:  # in a busy process, each step waits for the GIL or the event loop
        yield from caller.gather(repairs)
    if engine.uses_quarantine:
        session.check_counters(now)
    return failed


def _is_superseded(expiry: Expiry, round: Round) -> bool:
    """Has a later extension, which had the same terms, been confirmed already?"""
    last: Round | None = None if expiry.repair is None else expiry.repair.extension
    return last is not None and last.start_ns > round.start_ns
