# cython: annotation_typing=True
"""Fencing tokens, which let a database refuse writes from an earlier holder (rule 17).

Each master has one counter for all locks, and returns its next value with a grant. The largest
value is the fencing token. Unless a quorum returned exactly that value, the counters of a quorum of
granting masters are first raised to it. Two holders' quorums share a master, so the later holder
gets a larger number. The time of day is normally only a hint that helps counters agree when many
clients use them. The order depends on the clients' clocks only if the counters are restarted, or if
a master loses its counter again while a restoration is delayed.

A lost counter is restored from the largest value of a quorum of other masters.
"""

# Compiled by Cython, with the C types of fencing.pxd and of the annotations.

from collections.abc import Sequence

import cython

from redlock_fast._locking.hold import Hold
from redlock_fast._locking.plan import ALL_MASTERS, Driver, Plan
from redlock_fast._protocol.engine.engine import Engine
from redlock_fast._protocol.round.round import Round, new_round, single_round
from redlock_fast._protocol.round.rules import FOREVER, NO_TTL, YES, quorum
from redlock_fast._protocol.scripts import COUNT_KEY
from redlock_fast._protocol.wire.commands import COUNTER, RAISE, SEED


class Fencing:
    """Gives one client's new locks their fencing tokens, and restores lost counters.

    Attributes:
        highest_fence: the largest fencing token or hint so far.
        restore_ns: when to restore the masters' fence counters; `FOREVER` if none needs it.
        restore_after_ns: the earliest time to retry a failed restore.
    """

    highest_fence: int
    restore_after_ns: int

    def __init__(self, engine: Engine, driver: Driver) -> None:
        self.engine = engine
        self.driver = driver
        self.restore_ns = FOREVER

    def next_hint(self, wall_us: cython.longlong) -> int:
        """Return the least counter value to ask for: the time of day, or above all earlier ones."""
        self.highest_fence = max(wall_us, self.highest_fence + 1)
        return self.highest_fence

    def agree(self, hold: Hold) -> bool:
        """Make the largest counter a lock's fencing token. Returns whether a quorum returned it."""
        counts = [*hold.acquire_round.counts[hold.item].values()]
        self._set_fence(hold, max(counts))
        return counts.count(hold.fence) >= quorum(self.engine.n)

    def _set_fence(self, hold: Hold, fence: cython.longlong) -> None:
        hold.fence = fence
        self.highest_fence = max(self.highest_fence, fence)

    def confirm(self, holds: Sequence[Hold]) -> Plan[Round | None]:
        """Give newly granted locks their fencing tokens, and raise a quorum's counters to them.

        Returns:
            None on success. Otherwise the round that failed or ended too late; the caller then
            abandons the locks.
        """
        hold: Hold = holds[0]
        waited = yield from self.seed(hold.acquire_round, hold.item)
        rows: dict[int, list[Hold]] = {}  # keyed by the bit mask of masters that returned a counter
        for hold in holds:
            if not self.agree(hold):
                counted = sum([1 << i for i in hold.acquire_round.counts[hold.item]])
                rows.setdefault(counted, []).append(hold)
        for counted, row in rows.items():
            keys, tokens = [hold.key for hold in row], [hold.token for hold in row]
            round = new_round(RAISE, self.engine.n, keys, tokens, 0, counted)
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

    def seed(self, round: Round, item: int) -> Plan[bool]:
        """Restore lost fence counters to the largest value that a quorum returned in `round`.

        The round must have begun after those masters' quarantines: only then have all earlier
        locks ended.

        Returns:
            Whether any master had lost its counter.
        """
        engine = self.engine
        lost = engine.quarantine.uncounted(round.started_at)
        if lost:
            yield single_round(
                SEED, engine.n, COUNT_KEY, b"", max(round.counts[item].values()), lost
            )
            engine.quarantine.counted(lost)
        return lost != 0

    def check_counters(self, now: cython.longlong) -> None:
        """Schedule `maintain` to restore lost fence counters, now or when a quarantine ends."""
        if self.restore_ns == FOREVER:
            due_ns = (
                now if self.engine.quarantine.uncounted(now) else self.engine.quarantine.ends_ns()
            )
            self.restore_ns = max(due_ns, self.restore_after_ns)
            if self.restore_ns != FOREVER:
                self.driver.call_at(self.restore_ns)

    def restore(self, until_ns: int) -> Plan[bool]:
        """Restore lost counters in the background. Returns whether a quorum could be read."""
        round = single_round(COUNTER, self.engine.n, COUNT_KEY, b"", NO_TTL, ALL_MASTERS)
        round.give_up_by(until_ns)
        yield round
        if round.verdict(0) == YES:
            yield from self.seed(round, 0)
        return round.verdict(0) == YES
