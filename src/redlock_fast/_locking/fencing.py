# cython: annotation_typing=True
"""Fences: each holder of a lock has a larger number than all before, so that a database can refuse
writes of one who was paused for too long.

Each master counts, once for all locks. A try that is granted gets the counts, and the largest is
the fence if a quorum has answered just that. Else masters that have granted the lock are told to
count on from there, and the fence counts once a quorum has done so. Two holders' quorums meet in a
master, where the later one's count began at the fence of the earlier one. No clock decides: the
time is a hint, so that masters that many clients use count to the same number as a rule.

A master that has lost its count goes on from the largest one of a quorum of others.
"""

from __future__ import annotations

from collections.abc import Sequence

from redlock_fast._locking.hold import Hold
from redlock_fast._locking.plan import ALL_MASTERS, Plan
from redlock_fast._locking.session import Session
from redlock_fast._protocol.commands import COUNTER, RAISE, SEED
from redlock_fast._protocol.round import Round, new_round, single_round
from redlock_fast._protocol.rules import YES, quorum
from redlock_fast._protocol.scripts import COUNT_KEY


def agree(session: Session, hold: Hold) -> bool:
    """Give a new lock the largest count as its fence. Returns whether a quorum has replied it."""
    counts = [*hold.acquire_round.counts[hold.item].values()]
    session.set_fence(hold, max(counts))
    return counts.count(hold.fence) >= quorum(session.engine.n)


def confirm(session: Session, holds: Sequence[Hold]) -> Plan[Round | None]:
    """Give locks that were just granted their fences: a quorum of masters reaches each.

    Returns:
        None; or a round that failed, or ended too late: then the caller abandons the locks.
    """
    hold: Hold = holds[0]
    waited = yield from seed(session, hold.acquire_round, hold.item)
    rows: dict[int, list[Hold]] = {}  # by the masters that have counted
    for hold in holds:
        if not agree(session, hold):
            rows.setdefault(sum([1 << i for i in hold.acquire_round.counts[hold.item]]), []).append(
                hold
            )
    for counted, row in rows.items():
        keys, tokens = [hold.key for hold in row], [hold.token for hold in row]
        round = new_round(RAISE, session.engine.n, keys, tokens, 0, counted)
        round.ttls = [hold.fence for hold in row]
        round.apply_wait(hold.acquire_round.wait_ns)
        yield round
        if round.verdicts().count(YES) < len(row):
            return round
    if waited or rows:
        now = yield None
        for hold in holds:
            if now >= hold.deadline_ns:
                return hold.acquire_round
    return None


def seed(session: Session, round: Round, item: int) -> Plan[bool]:
    """Have masters without a counter go on from the quorum of counts in this round.

    The round must have begun after their quarantines: only then have all earlier locks ended.

    Returns:
        Whether there were any.
    """
    engine = session.engine
    lost = engine.quarantine.uncounted(round.started_at)
    if lost:
        yield single_round(SEED, engine.n, COUNT_KEY, b"", max(round.counts[item].values()), lost)
        engine.quarantine.counted(lost)
    return lost != 0


def restore(session: Session, until_ns: int) -> Plan[bool]:
    """Restore counters though no caller asks for a fence. False: no quorum has told its own."""
    round = single_round(COUNTER, session.engine.n, COUNT_KEY, b"", -1, ALL_MASTERS)
    round.give_up_by(until_ns)
    yield round
    if round.verdict(0) == YES:
        yield from seed(session, round, 0)
    return round.verdict(0) == YES
