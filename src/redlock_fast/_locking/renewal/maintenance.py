"""Plans about a client as a whole: its background work, and enrolling new masters."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from redlock_fast._locking import by_token
from redlock_fast._locking.plan import ALL_MASTERS, Plan
from redlock_fast._locking.renewal.jobs import Jobs
from redlock_fast._locking.renewal.renewals import Renewals
from redlock_fast._locking.renewal.repair import complete_grants
from redlock_fast._locking.session import Session
from redlock_fast._locking.telemetry import unusable, why_no_quorum
from redlock_fast._protocol.commands import LOCKED, SEED
from redlock_fast._protocol.round import single_round
from redlock_fast._protocol.rules import FOREVER, NS_PER_MS, YES, quorum
from redlock_fast._protocol.scripts import COUNT_KEY, QUARANTINE_KEY
from redlock_fast.errors import NoQuorum

# When to recheck the fence counters: a master may report a lost one after the round has ended.
_RESTORE_AGAIN_NS: Final = 250 * NS_PER_MS


def maintain(session: Session) -> Plan[None]:
    """Run the due background work: renewals, key repairs, queue reviews and counter restores.

    Work that falls due while replies are awaited runs too. For a closed session it never yields.
    """
    driver = session.driver
    jobs = Jobs(session.engine)
    renewals = Renewals(session, jobs)
    restoring = repairing = None
    failed = True
    stop_ns = FOREVER
    now = driver.now()
    wait = driver.maintenance_wait = jobs.wait
    try:
        while True:
            if session.queues.review_ns <= now:
                session.queues.review(now, now)
            yield from renewals.advance(now)
            if session.fencing.restore_ns <= now and restoring not in jobs.running:
                restoring = _restore_counters(session, now)
                yield from jobs.advance(restoring)
            may_repair = repairing not in jobs.running and not session.closed and stop_ns == FOREVER
            if may_repair and session.partial_grants.due_ns <= now:
                repairing = complete_grants(session, jobs)
                yield from jobs.advance(repairing)
            stop_ns = min(stop_ns, now) if driver.is_stopping() else FOREVER
            is_busy = restoring in jobs.running or repairing in jobs.running
            if not renewals.has_taken_by(stop_ns) and not is_busy:
                failed = False
                return
            # Set first, so that a concurrent `call_at` is not missed during the calculation.
            wait.until_ns = FOREVER
            wait.until_ns = min(
                jobs.due_ns(),
                renewals.due_ns(),
                session.queues.review_ns,
                FOREVER if restoring in jobs.running else session.fencing.restore_ns,
                session.partial_grants.due_ns if may_repair else FOREVER,
            )
            yield from jobs.resume((yield wait))
            now = driver.now()
    finally:
        driver.maintenance_wait = None
        try:
            jobs.close()
        finally:
            renewals.close(failed)


def _restore_counters(session: Session, now: int) -> Plan[None]:
    session.fencing.restore_ns = now + _RESTORE_AGAIN_NS
    now = yield None
    ends_ns = session.engine.quarantine.ends_ns()
    if ends_ns > now and not session.engine.quarantine.uncounted(now):
        session.fencing.restore_ns = ends_ns
    elif not (yield from session.fencing.restore(now + _RESTORE_AGAIN_NS)):
        session.fencing.restore_ns = FOREVER  # the next grant or renewal schedules a retry
        session.fencing.restore_after_ns = now + 4 * _RESTORE_AGAIN_NS
    if session.closed:
        session.fencing.restore_ns = FOREVER


class Standing(NamedTuple):
    """Whether a master is out of quarantine, and has a fence counter."""

    address: str
    votes: bool
    counts: bool


def standing(session: Session) -> Plan[Standing]:
    """Ask a session's only master whether it is out of quarantine and has a fence counter."""
    address = session.engine.topology.masters[0].address
    try:
        counts = yield from by_token.look(session, LOCKED, COUNT_KEY, b"", ALL_MASTERS)
    except NoQuorum as error:
        if error.reports[0].outcome != "QUARANTINED":
            raise
        return Standing(address, False, False)
    return Standing(address, True, counts)


def need_enrolling(masters: Sequence[Standing]) -> bool:
    """Return whether to enroll the masters: all are new, or no quorum has a fence counter.

    Raises:
        RuntimeError: only some are in quarantine, so they are not new.
    """
    silent = [master.address for master in masters if not master.votes]
    if 0 < len(silent) < len(masters):
        raise RuntimeError(
            f"cannot enroll: {', '.join(silent)} may have lost keys, as others vote already"
        )
    return sum(master.counts for master in masters) < quorum(len(masters))


def enroll(session: Session) -> Plan[None]:
    """End the quarantine of a session's only master, and start its counter if it has none."""
    yield from by_token.release_token(session, QUARANTINE_KEY, b"1")
    round = single_round(SEED, 1, COUNT_KEY, b"", 0, ALL_MASTERS)
    yield round
    if round.verdict(0) != YES:
        why = why_no_quorum(session.engine, round)
        raise unusable(session.engine, round, f"cannot enroll: {why}")
