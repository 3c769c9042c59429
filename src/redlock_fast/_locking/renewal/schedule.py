"""When each watched lock of a client is next to be renewed, or to be found expired.

Most blocks end before their lock is due, so new locks stay in a set until the first is due. From
then on they are in rows, one for each due time. Times of renewals are rounded, so that many locks
share a row. A lock that has ended or has moved stays in its row, where it is void.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from typing import Final

import cython

from redlock_fast._locking.hold import Hold
from redlock_fast._locking.plan import ALL_MASTERS
from redlock_fast._locking.renewal.expiry import Expiry
from redlock_fast._protocol.rules import FOREVER, NS_PER_MS, RENEW_SHARE, ns_of

# A renewal is made earlier by up to this share of the ttl, together with others.
_EARLY: Final = 48
# One without a quorum of replies is retried after this share of the ttl, or this pause.
_RETRY: Final = 24
_LEAST_PAUSE_NS: Final = 10 * NS_PER_MS
# A renewed lock that some masters lack is renewed early, which repairs its key: at this age, or up
# to half of it later, and again whenever its age has doubled.
_REPAIR_NS: Final = 100 * NS_PER_MS


@cython.no_gc  # as `Hold`
@cython.cclass
class Row:
    """The locks that are due at one time.

    Attributes:
        early_ns: from when on they may be taken together with others.
    """

    def __init__(self) -> None:
        self.holds: list[Hold] = []
        self.early_ns = 0


@cython.no_gc_clear  # a lock that is collected together with it still calls it
@cython.cclass
class Schedule:
    """The watched locks of one client.

    Attributes:
        partial: the renewed locks that not all masters have confirmed, and when to check again.
        repair_ns: when to call `hasten_partial`.
    """

    def __init__(self) -> None:
        self.young: dict[Hold, Expiry] = {}
        self.young_ns = FOREVER  # when the first of them is due
        self.partial: dict[Hold, int] = {}
        self.repair_ns = FOREVER
        self.rows: dict[int, Row] = {}
        self.heap: list[int] = []  # the keys of `rows`
        self.serial = 0
        self.size = 0  # locks in the rows, void ones too
        self.most = 64  # of them, before void ones are dropped

    def add(self, hold: Hold, expiry: Expiry, now: int) -> int:
        """Look at a lock when a third of what is left of it is over. Returns when to wake up."""
        expiry.due_ns = now + (hold.deadline_ns - now) // RENEW_SHARE
        self.young[hold] = expiry
        self.young_ns = min(self.young_ns, expiry.due_ns)
        # The last replies to its grant may still be to come, so one later check serves all locks.
        if (
            hold.acquire_round.master_count > 1
            and now + 2 * _REPAIR_NS < self.repair_ns
            and _is_partial(hold)
        ):
            self.repair_ns = now + _REPAIR_NS
            return min(expiry.due_ns, self.repair_ns)
        return expiry.due_ns

    def extended(self, hold: Hold, now: int) -> None:
        """Set the next renewal of a lock whose extension was confirmed `now`."""
        reserve = ns_of(hold.ttl_ms) // RENEW_SHARE * (RENEW_SHARE - 1)  # left at the next renewal
        left = hold.deadline_ns - now
        # Counted from when the extension began: slow masters must not make the next one late, too.
        pause = left - reserve if left > reserve else left // 8
        # Locks that were acquired together are spread out, by up to an eighth of that.
        due = now + pause - pause // 512 * (self.serial * 37 % 64)
        self.serial += 1
        self._put_renewal(hold, due, now)

    def retry(self, hold: Hold, now: int) -> None:
        """Look at a lock again soon, at its deadline at the latest."""
        pause = min(ns_of(hold.ttl_ms) // _RETRY, (hold.deadline_ns - now) // 4)
        self.put(hold, min(now + max(pause, _LEAST_PAUSE_NS), hold.deadline_ns), now)

    def put(self, hold: Hold, due: int, early: int) -> None:
        """Look at a lock, if it is watched, at `due`, or together with others from `early` on."""
        if hold.expiry is not None and hold.expiry.watched:
            hold.expiry.due_ns = due
            self.young.pop(hold, None)
            row = self.rows.get(due)
            if row is None:
                row = self.rows.setdefault(due, Row())  # a finalizer may let another thread in
                if not row.holds:
                    heappush(self.heap, due)
            row.holds.append(hold)
            row.early_ns = max(row.early_ns, early)
            self.size += 1
            if self.size > self.most:
                self._drop_void()

    def _put_renewal(self, hold: Hold, due: int, now: int) -> None:
        """`put` at a time that is earlier than `due` by less than 1/128 of the pause until then."""
        step = 1
        while step <= (due - now) >> 8:
            step <<= 1
        self.put(hold, due & -step, min(due & -step, due - ns_of(hold.ttl_ms) // _EARLY))

    def _drop_void(self) -> None:
        """Or locks with a long ttl would stay in memory long after their release."""
        dropped: list[Hold] = []  # freed last: a finalizer may let another thread in
        times: list[int] = []
        for due in self.heap:
            row = self.rows[due]
            kept = 0
            for hold in row.holds:
                if _is_valid(hold, due):
                    row.holds[kept] = hold
                    kept += 1
                else:
                    dropped.append(hold)
            while len(row.holds) > kept:
                row.holds.pop()
            if kept:
                times.append(due)
            else:
                del self.rows[due]
        heapify(times)
        self.heap = times
        self.size -= len(dropped)
        self.most = 2 * self.size + 64

    def _note_partial(self) -> None:
        for hold in self.young:
            if hold.acquire_round.master_count > 1 and _is_partial(hold):
                self.partial.setdefault(hold, hold.granted_ns + _REPAIR_NS)

    def hasten_partial(self, now: int) -> None:
        """Make the locks due whose key is to be repaired. Read the replies that have come first."""
        self._note_partial()
        self.repair_ns = FOREVER
        for hold, due in self.partial.copy().items():
            if not _is_partial(hold):
                self.partial.pop(hold, None)
                continue
            if due <= now:
                if hold.expiry is not None and hold.expiry.due_ns > now:
                    self.put(hold, now, now)
                age = now - hold.granted_ns
                if (
                    age >= ns_of(hold.ttl_ms) // RENEW_SHARE
                ):  # ordinary renewals are as frequent now
                    self.partial.pop(hold, None)
                    continue
                due = self.partial[hold] = now + age
            self.repair_ns = min(self.repair_ns, max(due, now + _REPAIR_NS // 2))

    def next_ns(self) -> int:
        """When to call `hasten_partial` or `take_due`."""
        row_ns = self.heap[0] if self.heap else FOREVER
        return min(self.young_ns, self.repair_ns, row_ns)

    def take_due(self, now: int) -> list[Hold]:
        """Remove and return the locks that are due. The caller puts back those that go on."""
        if self.repair_ns != FOREVER:
            self._note_partial()
        self.young_ns = FOREVER
        for hold, expiry in self.young.copy().items():  # each stays there until it is in a row
            self._put_renewal(hold, expiry.due_ns, now)
        holds: dict[Hold, None] = {}  # a lock may be in its row twice
        while self.heap:
            due = self.heap[0]
            row = self.rows[due]
            if row.early_ns > now and _has_valid(row, due):
                break
            del self.rows[heappop(self.heap)]
            self.size -= len(row.holds)
            for hold in row.holds:
                if _is_valid(hold, due):
                    holds[hold] = None
            row.holds.clear()  # here, where a finalizer may let another thread in
        return list(holds)


def _has_valid(row: Row, due: int) -> bool:
    for hold in row.holds:  # noqa: SIM110 - making a generator could start a garbage collection
        if _is_valid(hold, due):
            return True
    return False


def _is_partial(hold: Hold) -> bool:
    """Is it renewed, and has some master not confirmed its last extension, or else its grant?"""
    if hold.expiry is None or not hold.expiry.renewed:
        return False
    round, item = hold.acquire_round, hold.item
    repair = hold.expiry.repair
    if repair is not None and repair.extension is not None:
        round, item = repair.extension, repair.item
    return round.granted(item, FOREVER) != ALL_MASTERS >> (32 - round.master_count)


def _is_valid(hold: Hold, due: int) -> bool:
    return hold.expiry is not None and hold.expiry.watched and hold.expiry.due_ns == due
