"""Plans that give masters the key of a lock that a quorum has just confirmed (rule 7)."""

from __future__ import annotations

from typing import Final

from redlock_fast._locking.hold import Hold
from redlock_fast._locking.plan import STRAY_NS, Plan
from redlock_fast._locking.renewal.jobs import Jobs
from redlock_fast._locking.session import Session
from redlock_fast._protocol.round import new_round
from redlock_fast._protocol.rules import FOREVER, NO, YES, is_quorum

# Locks in one query: no other caller waits for long behind them.
_MAX_BATCH: Final = 128


def repair_key(session: Session, hold: Hold, missing: int) -> Plan[None]:
    """Give masters the key where there is none. They vote from the next round on.

    No reply is waited for: so few masters are asked that the round is over when it begins.
    """
    now = session.driver.now()
    missing &= session.engine.topology.ready(now)
    unreached = missing & ~hold.reached
    round = session.begin_repair(hold, missing, now) if missing else None
    if round is not None:
        yield round
        session.end_repair(hold, round, unreached)


def complete_grants(session: Session, jobs: Jobs) -> Plan[None]:
    """Repair the locks of `Session.partial_grants` on the masters that are ready by now."""
    if session.partial_grants.holds:
        session.engine.want_connections()
    now = yield None
    ready = session.engine.topology.ready(now)
    groups: dict[tuple[int, int], list[Hold]] = {}
    for hold in session.partial_grants.take_due(ready, now):
        if _to_repair(session, hold, now) and is_quorum(hold.voters() & ready, session.engine.n):
            groups.setdefault((hold.request.kind.look, hold.voters()), []).append(hold)
    for (command, voters), holds in groups.items():
        for first in range(0, len(holds), _MAX_BATCH):
            batch = holds[first : first + _MAX_BATCH]
            yield from _confirm_and_repair(session, batch, command, voters, jobs)


def _confirm_and_repair(
    session: Session, holds: list[Hold], command: int, voters: int, jobs: Jobs
) -> Plan[None]:
    """Ask the voters first, because another client may have released a lock by its token."""
    keys, tokens = [hold.key for hold in holds], [hold.token for hold in holds]
    round = new_round(command, session.engine.n, keys, tokens, -1, voters)
    round.recurs = True
    now = yield round
    repairs = []
    for item, hold in enumerate(holds):
        if round.verdict(item) == NO:
            session.partial_grants.discard(hold)
        elif round.verdict(item) == YES and (missing := _to_repair(session, hold, now)):
            repairs.append(repair_key(session, hold, missing))
    yield from jobs.gather(repairs)


def _to_repair(session: Session, hold: Hold, now: int) -> int:
    """The bits of the masters that were never sent this lock, and can get it now."""
    is_being_extended = hold.expiry is not None and hold.expiry.turns  # which repairs it too
    lacks_fence = hold.request.fence and not hold.fence  # rule 17
    if is_being_extended or lacks_fence or not session.partial_grants.has(hold):
        return 0
    topology = session.engine.topology
    # A token that the caller has chosen may have a lost delete from its last lock (rule 3).
    doubted = topology.in_doubt(hold.key, hold.token, now - STRAY_NS, FOREVER)
    return topology.ready_for(hold.key, now) & ~hold.reached & ~doubted
