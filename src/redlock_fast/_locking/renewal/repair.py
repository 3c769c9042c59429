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
        if _may_repair(hold) and is_quorum(hold.voters() & ready, session.engine.n):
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
        elif round.verdict(item) == YES and session.partial_grants.has(hold) and _may_repair(hold):
            # A token that the caller has chosen may have a lost delete from its last lock (rule 3).
            doubted = session.engine.topology.in_doubt(
                hold.key, hold.token, now - STRAY_NS, FOREVER
            )
            missing = session.partial_grants.everyone & ~hold.reached & ~doubted
            repairs.append(repair_key(session, hold, missing))
    yield from jobs.gather(repairs)


def _may_repair(hold: Hold) -> bool:
    """Not before it has its fence (rule 17), nor beside an extension, which repairs it too."""
    is_being_extended = hold.expiry is not None and hold.expiry.turns
    return not is_being_extended and (hold.fence > 0 or not hold.request.fence)
