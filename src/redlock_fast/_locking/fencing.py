"""Fences: each holder of a lock has a larger number than all before, so that a database can refuse
writes of one who was paused for too long.

Each master counts, once for all locks. A try that is granted gets the counts, and the largest is
the fence if a quorum has answered just that. Else masters that have granted the lock are told to
count on from there, and the fence counts once a quorum has done so. Two holders' quorums meet in a
master, where the later one's count began at the fence of the earlier one. No clock decides: the
time is a hint, so that masters that many clients use count to the same number as a rule.

A master that has lost its count goes on from the largest one of a quorum of others.

Never: I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from redlock_fast._locking import plan
from redlock_fast._locking.hold import Hold, Settings
from redlock_fast._locking.plan import Plan
from redlock_fast._protocol.fleet import Fleet
from redlock_fast._protocol.round import Round, new_round, single_round
from redlock_fast._protocol.rules import YES
from redlock_fast._protocol.scripts import COUNT_KEY

RAISE: Final = 6
SEED: Final = 7

MOST_TRIES: Final = 20  # to adopt a lock that others adopt at the same time


class Fences:
    """What one client knows of the masters' counts.

    Args:
        clock: gives the time in microseconds, for hints.
    """

    def __init__(self, clock: Callable[[], int]) -> None:
        self._clock = clock
        self._highest = 0

    def ask(self, round: Round) -> Round:
        """Have masters count that grant this try, or extend this lock."""
        self._highest = round.hint = max(self._clock(), self._highest + 1)
        return round

    def give(self, fleet: Fleet, hold: Hold, round: Round) -> None:
        """Give a lock that this round has granted its fence, unless that takes `settled`."""
        fence = self._agreed(fleet, round.counts[hold.item])
        if not fleet.uncounted(round.start_ns):
            hold.number = fence

    def _agreed(self, fleet: Fleet, answers: dict[int, int]) -> int:
        """The largest count, if a quorum has answered just that; else 0."""
        counts = [*answers.values()]
        fence = max(counts)
        self._highest = max(self._highest, fence)
        return fence if 2 * counts.count(fence) > fleet.n else 0

    def settled(self, fleet: Fleet, holds: Sequence[Hold], round: Round) -> Plan[Round | None]:
        """Give locks that were just granted their fences: a quorum of masters reaches each.

        Returns:
            None; or a round that came to nothing, or too late: then the locks are cleaned up.
        """
        failed: Round | None = round
        try:
            yield from self._restore(fleet, holds[0], round)
            failed = yield from self._settle(fleet, holds)
        finally:
            if failed is not None:
                plan.disown(fleet, holds)
        return failed

    def _settle(self, fleet: Fleet, holds: Sequence[Hold]) -> Plan[Round | None]:
        rows: dict[int, list[Hold]] = {}  # by the masters that count
        for hold in holds:
            origin: Any = hold.origin
            counts = origin.counts[hold.item].copy()  # late answers may add more
            hold.number = max(counts.values())
            if not self._agreed(fleet, counts):
                rows.setdefault(sum(1 << i for i in counts), []).append(hold)
        for granted, row in rows.items():
            keys, secrets = [hold.key for hold in row], [hold.secret for hold in row]
            back = new_round(RAISE, fleet.n, keys, secrets, 0, granted)
            back.ttls = [hold.number for hold in row]
            yield back
            if back.verdicts().count(YES) < len(row):
                return back
        now = yield None
        for hold in holds:
            if now >= hold.deadline_ns:
                return hold.origin
        return None

    def _restore(self, fleet: Fleet, hold: Hold, round: Round) -> Plan[None]:
        """Have masters that had lost their counts go on from those that have granted this lock.

        They must have counted after the quarantines of the others were over: only then have all
        locks from before ended.
        """
        lost = fleet.uncounted(round.start_ns)
        if lost:
            count = max(round.counts[hold.item].values())
            yield single_round(SEED, fleet.n, COUNT_KEY, b"", count, lost)
            fleet.counted(lost)

    def acquire_many(
        self, fleet: Fleet, settings: Settings, keys: list[bytes], ttl_ms: int, wait_ns: int | None
    ) -> Plan[list[Any]]:
        """As `plan.acquire_many`; each lock has a fence."""
        locks = yield from plan.acquire_many(fleet, settings, keys, ttl_ms, wait_ns, self.ask)
        holds = [hold for hold in locks if hold is not None]
        if holds:
            failed = yield from self.settled(fleet, holds, holds[0].origin)
            if failed is not None:
                raise plan.no_quorum(fleet, failed, "cannot acquire with fences")
        return locks

    def adopt(
        self, fleet: Fleet, settings: Settings, key: bytes, secret: bytes, ttl_ms: int
    ) -> Plan[Any]:
        """As `plan.adopt`; the lock has a fence, larger than that of the holder before.

        Others may adopt it at the same time, with the same token. So a fence is good only if a
        quorum answers it, as no master gives a number twice.
        """
        for _ in range(MOST_TRIES):
            round = self.ask(
                single_round(plan.EXTEND, fleet.n, key, secret, ttl_ms, plan.ALL_MASTERS)
            )
            now = yield round
            hold = plan.adopted(fleet, settings, round, now)
            if hold is None:
                return None
            yield from self._restore(fleet, hold, round)
            hold.number = self._agreed(fleet, round.counts[0])
            now = yield None
            if hold.number and now < hold.deadline_ns:
                return hold
        raise plan.no_quorum(fleet, round, "cannot adopt with a fence: no quorum counted alike")


def begin(fleet: Fleet) -> Plan[None]:
    """Have the masters of a fleet count from 0, if they have no count."""
    round = single_round(SEED, fleet.n, COUNT_KEY, b"", 0, plan.ALL_MASTERS)
    yield round
    if round.verdict(0) != YES:
        raise plan.no_quorum(fleet, round, "cannot enroll")
