# cython: annotation_typing=True
# (Not where C types stand in the .pxd: an annotation `int` would be a Python int.)
"""What a lock does next: try, judge, clean up, retry, extend, as generators.

A plan is driven by a facade's driver and never waits itself. It yields

    a Round        run this round to its end
    an int >= 0    sleep so many nanoseconds
    None           just tell the time, after a look at what has arrived

and is sent the time, in nanoseconds of the clock of all deadlines, when that is done. It returns
its result, or raises. A driver that stops early closes the generator. The plan then cleans up, in a
`finally`, what it has sent and no caller got: the compare-and-deletes go out when the driver next
sends.

Never: I/O, clocks, threads, arguments of users (the facades check them).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterable, Sequence
from contextvars import copy_context
from typing import Any, Final, TypeVar

import cython

from redlock_fast._locking.hold import HELD, RELEASED, Hold, Settings
from redlock_fast._locking.key_repair import Healing
from redlock_fast._locking.retry import Pauses
from redlock_fast._locking.telemetry import reports_of, warn
from redlock_fast._protocol import rules
from redlock_fast._protocol.fleet import COUNTERS, TIMES, Fleet
from redlock_fast._protocol.round import Round, new_round, single_round
from redlock_fast._protocol.rules import NO, NO_QUORUM, YES, ns_of
from redlock_fast.errors import NoQuorum

log = logging.getLogger("redlock_fast")

T = TypeVar("T")
Plan = Generator[object, int, T]  # what it yields, see above

# Kinds of rounds, as `_core.round` numbers them.
ACQUIRE: Final = 1
EXTEND: Final = 2
RELEASE: Final = 3
OWNED: Final = 4
LOCKED: Final = 5

_ACQUIRED, _CONTENDED, _NO_QUORUM, _TOO_LATE, RELEASES, _EXTENDED, _LOST = range(len(COUNTERS))
_ACQUIRE, WAITED, _VALIDITY, _MARGIN = range(len(TIMES))

_OUTCOMES: Final = {NO: "taken", YES: "too_late"}  # of an acquire that was not granted

ALL_MASTERS: Final = 0xFFFFFFFF
FOREVER: Final = 1 << 62  # wait_ns of an open-ended wait

# Other threads, or tasks, get a turn after so many items of a batch: compiled loops keep the GIL.
TURN: Final = 4096


@cython.annotation_typing(False)
def _grant(
    settings: Settings,
    round: Round,
    item: int,
    reached: int,
    ttl_ms: int,
    deadline_ns: int,
    now_ns: int,
) -> Any:
    lock_type = settings.lock_type
    hold: Hold = lock_type.__new__(lock_type)
    hold.key = round.key_of(item)
    hold.secret = round.token_of(item)
    hold.ttl_ms = hold.least_ms = ttl_ms
    hold.reached = reached
    hold.deadline_ns = deadline_ns
    hold.validity_ns = deadline_ns - now_ns
    hold.state = HELD
    hold.reason = ""
    hold.origin = round if round.kind == ACQUIRE else None
    hold.item = item
    hold.process = round.process
    return hold


def no_quorum(fleet: Fleet, round: Round, what: str, results: Any = None) -> NoQuorum:
    """The error of a round that had no quorum of answers."""
    fleet.count(_NO_QUORUM)
    return NoQuorum(f"{what}: no quorum of answers", reports_of(fleet, round), results)


# -- acquire -------------------------------------------------------------------------------------


@cython.annotation_typing(False)
def new_try(
    fleet: Fleet, settings: Settings, key: bytes, ttl_ms: int, wait_ns: int | None = None
) -> Round:
    """One try to acquire one lock: the round.

    Most locks are granted at once, so the first try is run without a plan. When it has ended,
    `granted` says what came of it, and `waiting.again` is the plan of what follows. A caller that
    stops before that cleans the round up.

    Args:
        wait_ns: the round waits for connections at most so long; None or 0: `connect_timeout`.
    """
    round = single_round(ACQUIRE, fleet.n, key, settings.draw(1)[0], ttl_ms, ALL_MASTERS)
    if wait_ns:
        round.connect_ns = wait_ns
    return round


@cython.annotation_typing(False)
def granted(fleet: Fleet, settings: Settings, round: Round, now: int, since_ns: int = 0) -> Any:
    """The lock of a try that has ended; None: not granted, or too late, and it is cleaned up.

    Args:
        now: when it ended.
        since_ns: when the call began; 0: with this round.
    """
    try:
        if round.verdict(0) == YES:
            deadline = round.start_ns + settings.lasting_ns(round.ttl_ms)
            if now < deadline:
                fleet.count(_ACQUIRED)
                _decided(fleet, round, 0, since_ns or began(round), now, "granted")
                fleet.time(_VALIDITY, deadline - now)
                return _grant(settings, round, 0, round.reached(0), round.ttl_ms, deadline, now)
    except BaseException:  # no memory, say
        fleet.clean_up(round)
        raise
    fleet.clean_up(round)
    return None


def began(round: Round) -> int:
    """When a round was asked for."""
    return round.asked_ns or round.start_ns


@cython.annotation_typing(False)
def _decided(fleet: Fleet, round: Round, item: int, since_ns: int, now: int, outcome: str) -> None:
    """An acquire has its verdict: time it, and have the tracer told."""
    fleet.time(_ACQUIRE, now - since_ns)
    if fleet.traces is not None:
        key = round.key_of(item)
        fleet.traces.add(copy_context(), "acquire", key, since_ns, now, outcome)


def ended(fleet: Fleet, hold: Hold, now: int) -> None:
    """A lock has ended for good: have the tracer told. (The caller knows that there is one.)"""
    outcome = "lost" if hold.reason else "released"
    fleet.traces.add(hold.context, "hold", hold.key, hold.granted_ns, now, outcome)
    hold.context = None


def give_up(fleet: Fleet, round: Round, since_ns: int, now: int) -> Round:
    """The last try of an acquire was this, and the lock is held by another: returns the round.

    Args:
        since_ns: when the call began.

    Raises:
        NoQuorum: it had no quorum of usable answers, or had it too late.
    """
    word = round.verdict(0)
    _decided(fleet, round, 0, since_ns, now, _OUTCOMES.get(word, "no_quorum"))
    if word != NO:
        raise _failed(fleet, round, word)
    fleet.count(_CONTENDED)
    return round


def acquire_many(
    fleet: Fleet,
    settings: Settings,
    keys: list[bytes],
    ttl_ms: int,
    wait_ns: int | None,
    ask: Callable[[Round], Round] | None = None,
) -> Plan[list[Any]]:
    """Acquire many locks, each on its own; None for each that is already held.

    What is undecided or taken is tried again as `wait_ns` says, while everything that was granted
    keeps half its validity. If any item ends without a quorum, what was granted is released.

    Args:
        ask: called with each round before it is run.

    Raises:
        NoQuorum: some item ended without a quorum of usable answers.
    """
    lasting_ns = settings.lasting_ns(ttl_ms)
    pauses = Pauses(settings, wait_ns)
    grants: list[Any] = [None] * len(keys)
    owned: list[tuple[Round, list[int]]] = []  # what to clean up unless all ends well
    left = list(range(len(keys)))
    failed: Round | None = None
    why = YES
    done = False
    hold: Hold
    item: cython.Py_ssize_t
    turn: cython.Py_ssize_t = TURN
    try:
        while left:
            names = [keys[j] for j in left]
            round = new_round(
                ACQUIRE, fleet.n, names, settings.draw(len(left)), ttl_ms, ALL_MASTERS
            )
            if wait_ns:
                round.connect_ns = wait_ns
            if ask is not None:
                ask(round)
            owned.append((round, list(range(len(left)))))
            now = yield round
            words = round.verdicts()
            deadline = round.start_ns + lasting_ns
            won: list[int] = []
            rest: list[int] = []
            failed = None
            for item, word in enumerate(words):
                if word == YES and now < deadline:
                    won.append(item)
                    grants[left[item]] = _grant(
                        settings, round, item, round.reached(item), ttl_ms, deadline, now
                    )
                else:
                    rest.append(item)
                    if word != NO:
                        failed = round
                        why = NO_QUORUM if NO_QUORUM in words else YES
                if item % turn == turn - 1:
                    now = yield 0
            owned[-1] = (round, won)
            if rest:
                fleet.clean_up(round, rest)
            left = [left[item] for item in rest]
            if not left:
                break
            pause = pauses.after(began(round), now)
            oldest = min((grant.deadline_ns for grant in grants if grant is not None), default=None)
            if pause < 0 or (oldest is not None and oldest - now - pause < lasting_ns // 2):
                break
            yield pause
        if failed is None:
            for grant in grants:
                if grant is not None:
                    hold = grant
                    if now >= hold.deadline_ns:
                        failed = owned[0][0]  # granted early, and the later rounds took too long
                        why = YES
                        break
        done = failed is None
    finally:
        if not done:
            for round, items in owned:
                fleet.clean_up(round, items)
    first = owned[0][0]
    if failed is not None:
        _decided(fleet, first, 0, began(first), now, _OUTCOMES.get(why, "no_quorum"))
        raise _failed(fleet, failed, why)
    for item, grant in enumerate(grants):
        _decided(fleet, first, item, began(first), now, "taken" if grant is None else "granted")
        if grant is None:
            fleet.count(_CONTENDED)
        else:
            fleet.count(_ACQUIRED)
            hold = grant
            fleet.time(_VALIDITY, hold.validity_ns)
    return grants


def _failed(fleet: Fleet, round: Round, word: int) -> NoQuorum:
    if word == YES:
        fleet.count(_TOO_LATE)
        return NoQuorum(
            "cannot acquire: a quorum granted too late, nothing of the validity is left",
            reports_of(fleet, round),
        )
    return no_quorum(fleet, round, "cannot acquire")


def disown(fleet: Fleet, result: Any) -> None:
    """The caller does not get this result of a plan: delete the locks that were granted in it."""
    rows: dict[Round, list[int]] = {}
    for hold in result if isinstance(result, (tuple, list)) else [result]:
        if isinstance(hold, Hold) and hold.origin is not None:
            rows.setdefault(hold.origin, []).append(hold.item)
    for round, items in rows.items():
        fleet.clean_up(round, items)


# -- what is held --------------------------------------------------------------------------------


# Releasing is judged by the clock at the moment of the call. Before its deadline the lock was ours,
# whatever masters say later or do not say; only a majority that does not hold our token, in time,
# proves a loss. What is not confirmed is sent again in the background, so a release that was
# interrupted needs no second one.


@cython.annotation_typing(False)
def deletion(fleet: Fleet, hold: Hold, now: int) -> Round:
    """The round that releases one lock, which is not held from here on; then `deleted`.

    Args:
        now: when the release was called for.
    """
    round = single_round(RELEASE, fleet.n, hold.key, hold.secret, -1, hold.reached)
    round.lasts_ms = hold.ttl_ms
    hold.end(round, 0, now)
    return round


@cython.annotation_typing(False)
def deleted(fleet: Fleet, settings: Settings, hold: Hold, now: int) -> bool:
    """What came of the round of `deletion`, which ended `now`: was the lock ours until the call?

    While no quorum has answered, our clock alone decides.
    """
    word = hold.ending.verdict(hold.place)
    if word != YES:
        if word == NO and hold.state == RELEASED and now < hold.deadline_ns:
            hold.lose("foreign")
        elif word == NO_QUORUM:
            warn(
                fleet,
                settings.warned,
                hold.ending,
                now,
                "released, but not confirmed by a quorum yet",
            )
    if hold.context is not None:
        ended(fleet, hold, now)
    if hold.reason:
        fleet.count(_LOST)
        return False
    fleet.count(RELEASES)
    return True


def release_many(
    fleet: Fleet, settings: Settings, holds: Sequence[Hold], now: int, confirm: bool = True
) -> Plan[list[bool]]:
    """Release locks, in one round. Per lock, in order: as `deleted` says.

    They are not held from here on, also if a signal handler interrupts the plan.

    Args:
        now: when the release was called for.
        confirm: False: the deletions leave when the plan ends, and are not waited for.
    """
    hold: Hold
    item: cython.Py_ssize_t
    turn: cython.Py_ssize_t = TURN
    asked: cython.uint = 0
    for hold in holds:
        asked |= hold.reached
    round = new_round(
        RELEASE, fleet.n, [hold.key for hold in holds], [hold.secret for hold in holds], -1, asked
    )
    round.lasts_ms = max(hold.ttl_ms for hold in holds)
    for item, hold in enumerate(holds):
        if hold.state == HELD:  # still: other threads may have had a turn
            hold.end(round, item, now)
    if confirm:
        now = yield round
    else:
        fleet.clean_up(round)  # answers count all the same, for `release_pending`
        yield None
    results: list[bool] = []
    for item, hold in enumerate(holds):
        results.append(hold.ending is round and deleted(fleet, settings, hold, now))
        if item % turn == turn - 1:
            yield 0
    return results


def release_token(fleet: Fleet, key: bytes, secret: bytes) -> Plan[bool]:
    """Release by token alone. Raises NoQuorum without a quorum of answers."""
    round = single_round(RELEASE, fleet.n, key, secret, -1, ALL_MASTERS)
    yield round
    if round.verdict(0) == NO_QUORUM:
        raise no_quorum(fleet, round, "cannot release")
    if round.verdict(0) == YES:
        fleet.count(RELEASES)
    return bool(round.verdict(0) == YES)


def extend(
    fleet: Fleet,
    settings: Settings,
    holds: Sequence[Hold],
    ttls: Sequence[int],
    until_ns: int = FOREVER,
) -> Plan[tuple[list[bool | None], Round | None]]:
    """Extend locks, each to its ttl from now on, in one round (or one for each set of voters).

    A master that has lost the key gets it again once a quorum has confirmed the extension.

    Before it is sent, a deadline becomes the earlier of the old and the new one; it rises only on
    success. Answers that come after the old deadline do not count, however many.

    Args:
        ttls: in ms, one for each lock.
        until_ns: answers are not waited for any longer than that.

    Returns:
        Per lock: True; False, it is lost; None, no quorum of answers (held until its deadline).
        And the round, None when there was none.
    """
    now = yield None
    results: list[bool | None] = [False] * len(holds)
    # By who may vote: a master that refused one lock of a batch may well hold another.
    todo: dict[int, list[tuple[int, Hold]]] = {}
    expired: list[Hold] = []
    foreign: list[Hold] = []
    to_heal: list[tuple[Hold, int, int]] = []
    for i, hold in enumerate(holds):
        if hold.state != HELD:
            continue
        if hold.is_over(now):
            expired.append(hold)
            continue
        todo.setdefault(hold.voters(), []).append((i, hold))
        hold.deadline_ns = min(hold.deadline_ns, now + settings.lasting_ns(ttls[i]))
        hold.least_ms = min(hold.least_ms, ttls[i])
        hold.unanswered = True
        if hold.cover is not None and hold.cover.ttl_ms != ttls[i]:
            hold.put_off(settings, ttls[i], now)
        if i % TURN == TURN - 1:
            now = yield 0
    round = failed = None
    for voters, rows in todo.items():
        round = new_round(
            EXTEND,
            fleet.n,
            [hold.key for _, hold in rows],
            [hold.secret for _, hold in rows],
            max([ttls[i] for i, _ in rows]),
            voters,
        )
        round.ttls = [ttls[i] for i, _ in rows]
        round.until_ns = until_ns
        now = yield round
        for item, word in enumerate(round.verdicts()):
            i, hold = rows[item]
            if item % TURN == TURN - 1:
                now = yield 0
            if hold.state != HELD:
                continue  # released meanwhile, by another thread
            if hold.is_over(now):
                expired.append(hold)
            elif word == NO:
                foreign.append(hold)
            elif word == YES:
                # Another thread or task may have begun to renew it, with the ttl that it had.
                ms = ttls[i] if hold.cover is None else min(ttls[i], hold.cover.ttl_ms)
                hold.ttl_ms = ms
                if ms > hold.least_ms and not hold.is_sure(fleet, round, item, now):
                    ms = hold.least_ms
                fleet.time(_MARGIN, hold.deadline_ns - now)
                hold.deadline_ns = max(hold.deadline_ns, round.start_ns + settings.lasting_ns(ms))
                hold.unanswered = False
                fleet.count(_EXTENDED)
                results[i] = True
                if hold.healing is None:
                    hold.healing = Healing()
                missing = hold.healing.missing(round, item, now) & fleet.ready(now)
                hold.put_off(settings, hold.ttl_ms, now)
                if missing:
                    to_heal.append((hold, missing, round.start_ns + ns_of(hold.ttl_ms)))
            else:
                results[i] = None
                failed = round
    # A minority may have set the new expiry.
    longest_ms = max(ttls, default=0)
    _lose(fleet, foreign, "foreign", longest_ms)
    _lose(fleet, expired, "expired", longest_ms)
    for hold, missing, end_ns in to_heal:
        now = yield from _heal(fleet, hold, missing, end_ns, now)
    return results, failed or round


def _heal(fleet: Fleet, hold: Hold, missing: int, end_ns: int, now: int) -> Plan[int]:
    """Give masters the key of a held lock that they do not have, for what is left of its ttl.

    They lost it, had another one, or were away when the lock was taken. As in a try, it is set only
    where there is none. It votes from the next round on. No answer is waited for, as so few masters
    are asked that the round is over when it begins. The lock's own release deletes the key, behind
    this.
    """
    ttl_ms = (end_ns - now) // rules.NS_PER_MS
    if hold.state != HELD or ttl_ms < 1:
        return now
    round = single_round(ACQUIRE, fleet.n, hold.key, hold.secret, ttl_ms, missing)
    hold.healing.begin(round)  # type: ignore[union-attr]
    hold.reached |= missing
    try:
        return (yield round)
    finally:
        if hold.state != HELD:  # released meanwhile, and perhaps before the key was set
            fleet.clean_up(round)


def _lose(fleet: Fleet, holds: Iterable[Hold], reason: str, ttl_ms: int) -> None:
    """These are lost: never revived, and what is left of them is deleted."""
    holds = [hold for hold in holds if hold.state == HELD]  # other threads may have released some
    if not holds:
        return
    asked = 0
    for hold in holds:
        hold.lose(reason)
        fleet.count(_LOST)
        asked |= hold.reached
    ttl_ms = max(ttl_ms, *(hold.ttl_ms for hold in holds))
    lost = new_round(
        EXTEND, fleet.n, [h.key for h in holds], [h.secret for h in holds], ttl_ms, asked
    )
    fleet.clean_up(lost)


def adopt(fleet: Fleet, settings: Settings, key: bytes, secret: bytes, ttl_ms: int) -> Plan[Any]:
    """Take over a lock by its token: one extension. Raises NoQuorum as above."""
    round = single_round(EXTEND, fleet.n, key, secret, ttl_ms, ALL_MASTERS)
    now = yield round
    return adopted(fleet, settings, round, now)


def adopted(fleet: Fleet, settings: Settings, round: Round, now: int) -> Any:
    """The lock that this round has extended; None: no quorum holds its token any more."""
    deadline = round.start_ns + settings.lasting_ns(round.ttl_ms)
    if round.verdict(0) == NO_QUORUM:
        raise no_quorum(fleet, round, "cannot adopt")
    if round.verdict(0) == YES and now < deadline:
        fleet.count(_EXTENDED)
        return _grant(settings, round, 0, ALL_MASTERS, round.ttl_ms, deadline, now)
    fleet.count(_LOST)
    fleet.clean_up(round)
    return None


def look(fleet: Fleet, kind: int, key: bytes, secret: bytes, asked: int) -> Plan[bool]:
    """Ask the masters: OWNED, does a quorum hold our token; LOCKED, does a quorum hold anything.

    Raises:
        NoQuorum: no quorum of answers.
    """
    round = single_round(kind, fleet.n, key, secret, -1, asked)
    yield round
    if round.verdict(0) == NO_QUORUM:
        raise no_quorum(fleet, round, "cannot tell who holds the lock")
    return bool(round.verdict(0) == YES)
