"""When each watched lock of a client is next to be renewed, or to be found expired.

Most blocks end before their lock is due, so new locks stay in a set until the first is due. From
then on they are in a heap, where the row of a lock that has ended or has moved is void.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from typing import Final

import cython

from redlock_fast._locking.expiry import Expiry
from redlock_fast._locking.hold import Hold
from redlock_fast._protocol.rules import FOREVER, NS_PER_MS, ns_of

# A renewal is made earlier by up to this share of the ttl, together with others.
_EARLY: Final = 48
# One without a quorum of replies is retried after this share of the ttl, or this pause.
_RETRY: Final = 24
_LEAST_PAUSE_NS: Final = 10 * NS_PER_MS


@cython.no_gc_clear  # a lock that is collected together with it still calls it
@cython.cclass
class Schedule:
    """The watched locks of one client."""

    def __init__(self) -> None:
        self.young: dict[Hold, Expiry] = {}
        self.young_ns = FOREVER  # when the first of them is due
        # Rows: when it is due, a serial number, from when on it may join others, the lock.
        self.heap: list[tuple[int, int, int, Hold]] = []
        self.serial = 0
        self.most = 64  # rows, before void ones are dropped

    def add(self, hold: Hold, expiry: Expiry, now: int) -> int:
        """Look at a lock when a third of what is left of it is over. Returns that time."""
        expiry.due_ns = now + (hold.deadline_ns - now) // 3
        self.young[hold] = expiry
        self.young_ns = min(self.young_ns, expiry.due_ns)
        return expiry.due_ns

    def extended(self, hold: Hold, now: int) -> None:
        """Set the next renewal of a lock whose extension was confirmed `now`."""
        third = ns_of(hold.ttl_ms) // 3
        left = hold.deadline_ns - now
        # Counted from when the extension began: slow masters must not make the next one late, too.
        pause = left - 2 * third if left > 2 * third else left // 3
        # Locks that were acquired together are spread out, by up to an eighth of that.
        due = now + pause - pause // 512 * (self.serial * 37 % 64)
        self.put(hold, due, due - third // 16)

    def retry(self, hold: Hold, now: int) -> None:
        """Look at a lock again soon, at its deadline at the latest."""
        pause = min(ns_of(hold.ttl_ms) // _RETRY, (hold.deadline_ns - now) // 4)
        self.put(hold, min(now + max(pause, _LEAST_PAUSE_NS), hold.deadline_ns), now)

    def put(self, hold: Hold, due: int, early: int) -> None:
        """Look at a lock, if it is watched, at `due`, or together with others from `early` on."""
        if hold.expiry is not None and hold.expiry.watched:
            hold.expiry.due_ns = due
            self.serial += 1
            heappush(self.heap, (due, self.serial, early, hold))
            if len(self.heap) > self.most:
                self._drop_void_rows()

    def _drop_void_rows(self) -> None:
        """Or locks with a long ttl would stay in memory long after their release."""
        kept = 0
        dropped = self.heap.copy()  # freed last: a finalizer may let another thread in
        for row in self.heap:
            if _is_valid(row[3], row[0]):
                self.heap[kept] = row
                kept += 1
        del self.heap[kept:]
        heapify(self.heap)
        self.most = 2 * kept + 64
        dropped.clear()

    def next_ns(self) -> int:
        """When to call `take_due`."""
        return min(self.young_ns, self.heap[0][0] if self.heap else FOREVER)

    def take_due(self, now: int) -> list[Hold]:
        """Remove and return the locks that are due. The caller puts back those that go on."""
        young, self.young, self.young_ns = self.young, {}, FOREVER
        for hold, expiry in young.items():
            self.put(hold, expiry.due_ns, expiry.due_ns - ns_of(hold.ttl_ms) // _EARLY)
        holds: dict[Hold, None] = {}  # a lock may have two equal rows
        while self.heap:
            due, _, early, hold = self.heap[0]
            if _is_valid(hold, due):
                if early > now:
                    break
                holds[hold] = None
            heappop(self.heap)
        return list(holds)

    def first_deadline_ns(self, now: int, until: int) -> int:
        """The first deadline of a lock in the heap after `now`; at most `until`."""
        rows = [0]
        while rows:
            i = rows.pop()
            if i < len(self.heap) and self.heap[i][0] < until:  # no deadline is before its row
                due, _, _, hold = self.heap[i]
                if _is_valid(hold, due) and now < hold.deadline_ns < until:
                    until = hold.deadline_ns
                rows += (2 * i + 1, 2 * i + 2)
        return until


def _is_valid(hold: Hold, due: int) -> bool:
    return hold.expiry is not None and hold.expiry.watched and hold.expiry.due_ns == due
