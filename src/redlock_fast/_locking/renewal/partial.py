"""The locks that were granted without some master, because it was not ready for their SET.

A lock on a bare quorum goes to a second client after one restart, so `repair.complete_grants` gives
that master the key once it is ready. That includes locks whose object the program has dropped.
"""

from __future__ import annotations

from typing import Final

import cython

from redlock_fast._locking.hold import Hold
from redlock_fast._protocol.rules import FOREVER, NS_PER_MS

# The delay before a key repair; most locks are released sooner. It must exceed the time in which a
# lock can be handed over, because the next holder would not know where the key was repaired.
_PERIOD_NS: Final = 100 * NS_PER_MS
# These limits bound the memory while a master is down, and its load when it recovers.
_MAX_AGE_NS: Final = 10_000 * NS_PER_MS
_MAX_LOCKS: Final = 65_536
_MAX_PER_PERIOD: Final = 1024


@cython.no_gc_clear  # the finalizer of a lock in the same garbage cycle still uses this object
@cython.cclass
class PartialGrants:
    """One client's locks whose SET skipped some of its `n` masters, and which await a key repair.

    Attributes:
        everyone: the bits of all masters.
        holds: the locks by key. Read locks share a key, so they are indexed by token.
        due_ns: when to call `take_due`.
    """

    def __init__(self, n: int) -> None:
        self.everyone = (1 << n) - 1
        self.holds: dict[bytes, Hold] = {}
        self.due_ns = FOREVER

    def add(self, hold: Hold) -> bool:
        """Note a new lock. Returns whether that has changed `due_ns`."""
        if len(self.holds) < _MAX_LOCKS:
            self.holds[_index(hold)] = hold
        if self.due_ns != FOREVER:
            return False
        self.due_ns = hold.granted_ns + _PERIOD_NS
        return True

    def has(self, hold: Hold) -> bool:
        """Return whether this lock still awaits a key repair."""
        return self.holds.get(_index(hold)) is hold

    def discard(self, hold: Hold) -> None:
        """Remove a lock from those that await a key repair, if it is among them."""
        if self.has(hold):
            del self.holds[_index(hold)]

    def take_due(self, ready: int, now: int) -> list[Hold]:
        """Return the locks to repair on `ready` masters. Forget complete, old or expired locks."""
        due: list[Hold] = []
        for hold in self.holds.copy().values():
            age_ns = now - hold.granted_ns
            if hold.reached == self.everyone or age_ns > _MAX_AGE_NS or now >= hold.deadline_ns:
                self.discard(hold)
            elif ready & ~hold.reached and age_ns >= _PERIOD_NS and len(due) < _MAX_PER_PERIOD:
                due.append(hold)
        self.due_ns = now + _PERIOD_NS if self.holds else FOREVER
        return due


def _index(hold: Hold) -> bytes:
    return hold.token if hold.request.kind.shared else hold.key
