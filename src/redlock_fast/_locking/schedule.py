"""Which locks of a client are renewed, and when each is due.

Both facades drive it: a background thread, or a timer of the event loop, asks for what is `due`,
extends it, and says `again` what came of it, as for the extensions of users. What a renewed lock
knows of that stands in the lock (`Hold`); here are weak references to it only, so one that the
program has dropped is no longer renewed. No lock is taken out when it ends: its row is void then,
and goes when its time comes.

Most blocks end before their lock is due. Theirs are in a plain list until the driver looks.

Never: I/O, clocks, waiting, threads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from heapq import heappop, heappush
from itertools import chain
from typing import Any, Final
from weakref import ref

from redlock_fast._locking.hold import Hold
from redlock_fast._locking.plan import FOREVER
from redlock_fast._protocol.rules import NS_PER_MS

# Locks that are extended in one round: no other caller waits for long behind them.
MOST: Final = 64
# A renewal is made earlier by up to this share of the ttl, together with others.
_EARLY: Final = 48
# Unless it was answered, a renewal is tried again after this share of the ttl, or this pause.
_AGAIN: Final = 24
_LEAST_PAUSE_NS: Final = 10 * NS_PER_MS
# `due_ns` of a lock that is being extended: every row of its is void.
_TAKEN: Final = 1


class Renewals:
    """The locks of one client that are renewed."""

    def __init__(self) -> None:
        self.young: list[Any] = []  # references to locks that were not looked at yet,
        self.young_ns = FOREVER  # the first of which is due then
        self.most = 64  # of them, before void ones are looked for
        self.heap: list[tuple[int, int, int, Any]] = []  # (due, serial number, early, reference)
        self.serial = 0
        self.taken: list[Any] = []  # locks that are being extended,
        self.ends: list[int] = []  # ... and the first deadline of each round that is to come

    def add(
        self, lock: Hold, holder: Any, tell: Callable[[Any, str], Any] | None, end_ns: int, now: int
    ) -> int:
        """Renew a lock, from when a third of what is left of it is over.

        Args:
            holder: the thread or task that holds it.
            tell: called once, with the lock and the reason, if it is lost.
            end_ns: it is not held for longer than this; 0: it is not extended, only watched.

        Returns:
            When it is due.
        """
        lock.holder = holder
        lock.tell = tell
        lock.end_ns = end_ns
        lock.due_ns = now + (lock.deadline_ns - now) // 3
        if len(self.young) >= self.most:
            self._sift()
        self.young.append(ref(lock))
        if lock.due_ns < self.young_ns:
            self.young_ns = lock.due_ns
        return lock.due_ns

    def _sift(self) -> None:
        self.young = [each for each in self.young if (lock := each()) is not None and lock.due_ns]
        self.most = 2 * len(self.young) + 64

    def put(self, lock: Hold, now: int) -> int:
        """A renewed lock was extended `now`. Returns when it is due."""
        third = lock.ttl_ms * NS_PER_MS // 3
        left = lock.deadline_ns - now
        # Counted from when the extension began: slow masters must not make the next one late, too.
        pause = left - 2 * third if left > 2 * third else left // 3
        # Locks that were taken together are spread out, by up to an eighth of that.
        due = now + pause - pause * (self.serial * 37 % 64) // 512
        return self._push(lock, due, due - third // 16)

    def _push(self, lock: Hold, due: int, early: int) -> int:
        """`early`: from when on it may be extended together with others."""
        lock.due_ns = due
        self.serial += 1
        heappush(self.heap, (due, self.serial, early, ref(lock)))
        return due

    def next_ns(self) -> int:
        """When to ask what is due."""
        return min(self.young_ns, self.heap[0][0] if self.heap else FOREVER)

    def due(self, now: int, process: int) -> list[tuple[list[Any], list[int]]]:
        """What to extend now, as (locks, their ttls in ms) for each round; then `over`.

        Locks whose time is over are among them: extending makes their loss final, and cleans up.
        """
        young, self.young, self.young_ns = self.young, [], FOREVER
        for each in young:
            lock = each()
            if lock is not None and lock.due_ns:
                self._push(lock, lock.due_ns, lock.due_ns - lock.ttl_ms * NS_PER_MS // _EARLY)
        locks: list[Any] = []
        ttls: list[int] = []
        while self.heap:
            when, _, early, each = self.heap[0]
            lock = each()
            void = lock is None or lock.due_ns != when or lock.process != process
            if not void and early > now:
                break
            heappop(self.heap)
            if void:
                continue
            ms = min(lock.ttl_ms, max((lock.end_ns - now) // NS_PER_MS, 1))
            gain_ns = now + ms * NS_PER_MS - lock.deadline_ns
            if now < lock.deadline_ns and gain_ns < lock.ttl_ms * NS_PER_MS // 16:
                # It lasts for as long as it may, and is looked at again when that ends.
                self._push(lock, lock.deadline_ns, lock.deadline_ns)
            else:
                lock.due_ns = _TAKEN
                locks.append(lock)
                ttls.append(ms)
        self.taken = locks
        rounds = [(locks[i : i + MOST], ttls[i : i + MOST]) for i in range(0, len(locks), MOST)]
        # The last one comes first, so that each round can take its own off.
        self.ends = [min(lock.deadline_ns for lock in group) for group, _ in reversed(rounds)]
        return rounds

    def still(self, locks: list[Any], ttls: list[int]) -> tuple[list[Any], list[int]]:
        """Those that are due yet: neither stopped nor extended by their user since `due`."""
        rows = [row for row in zip(locks, ttls, strict=True) if row[0].due_ns == _TAKEN]
        return [row[0] for row in rows], [row[1] for row in rows]

    def until_ns(self, now: int) -> int:
        """How long the next round may wait: till this or a later one would lose a lock."""
        first = min((end for end in self.ends if end > now), default=FOREVER)
        if self.ends:
            self.ends.pop()
        return first

    def again(self, locks: Sequence[Any], answers: Iterable[bool | None] | None, now: int) -> int:
        """These were extended (True), are lost (False), or it is not known (None).

        Also those that their user has extended. Not all need be renewed.

        Returns:
            When the first of them is due; FOREVER: never.
        """
        first = FOREVER
        for lock, answer in zip(locks, answers or [None] * len(locks), strict=True):
            if not lock.due_ns:
                continue  # lost, or released or stopped meanwhile
            if answer:
                due = self.put(lock, now)
            else:
                left = lock.deadline_ns - now
                pause = min(lock.ttl_ms * NS_PER_MS // _AGAIN, left // 4)
                due = min(now + max(pause, _LEAST_PAUSE_NS), lock.deadline_ns)
                # Any time together with others: what is in doubt is to be lost on time.
                self._push(lock, due, now)
            first = min(first, due)
        return first

    def over(self, now: int) -> None:
        """What `due` has asked for was done, or was given up."""
        taken, self.taken = self.taken, []
        self.again([lock for lock in taken if lock.due_ns == _TAKEN], None, now)

    def held_by(self, holder: Any, key: bytes, process: int) -> bool:
        """Does this thread or task, of this process, hold the lock of that key, and renew it?"""
        known = chain(self.young, [row[3] for row in self.heap], map(ref, self.taken))
        return any(
            (lock := each()) is not None
            and lock.key == key
            and lock.due_ns
            and lock.end_ns
            and lock.holder is holder
            and lock.process == process
            for each in known
        )
