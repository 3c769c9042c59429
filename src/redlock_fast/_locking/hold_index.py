# Compiled by Cython, with the C types of hold_index.pxd.
"""Finds a client's locks by their key, so that any reply about that key can show their loss."""

from __future__ import annotations

import cython

from redlock_fast._locking.hold import HELD, Hold
from redlock_fast._locking.label import token_of
from redlock_fast._locking.renewal.deadlines import Deadlines
from redlock_fast._locking.request import Settings


@cython.no_gc_clear  # the finalizer of a lock in the same garbage cycle still uses this object
@cython.cclass
class HoldIndex:
    """The locks of one `Session`, by key.

    Attributes:
        holds: `WaitQueues.holds`, which has room for one exclusive lock of each key.
        others: the locks that are not in `holds`, as an ordered set for each key. These are read
            locks, and locks whose place a later one has taken without proving their loss.
    """

    def __init__(self, holds: dict[bytes, Hold], settings: Settings, deadlines: Deadlines) -> None:
        self.holds = holds
        self.others: dict[bytes, dict[Hold, None]] = {}
        self.settings = settings
        self.deadlines = deadlines

    def add(self, hold: Hold, earlier: Hold | None, now: int) -> None:
        """List a lock that was granted `now`. `earlier` is its key's entry in `holds`."""
        if hold.request.kind.shared:  # in `holds`, it would be handed over to a writer
            self._add_other(hold)
        elif not self.settings.contract.shares_keys:
            self.holds[hold.key] = hold
            if earlier is not None and now < earlier.deadline_ns:
                self._add_other(earlier)
        elif hold.acquire_round.creates:  # a drop-in adopts its own locks, which keep their place
            self.holds[hold.key] = hold

    def _add_other(self, hold: Hold) -> None:
        empty: dict[Hold, None] = {}  # allocate before the check: that may switch threads
        if hold.state is HELD:
            self.others.setdefault(hold.key, empty)[hold] = None

    def discard(self, hold: Hold) -> None:
        """Remove a lock that has ended from `others`, if it is there."""
        others = self.others.get(hold.key)
        if others is not None:
            others.pop(hold, None)
            if not others:
                del self.others[hold.key]

    def find(self, key: bytes) -> list[Hold]:
        """Return the locks on a key that have not ended, even if they have expired."""
        found = list(self.others.get(key, ()))
        hold = self.holds.get(key)
        if hold is not None and hold.state is HELD:
            found.append(hold)
        return found

    def held(self) -> list[Hold]:
        """Return all locks that have not ended, even if they have expired."""
        found = list(self.holds.values())
        for others in list(self.others.values()):
            found += others
        return [hold for hold in found if hold.state is HELD]

    def needs_key(self, hold: Hold) -> bool:
        """Would this lock be lost, and not merely expired, if its key were gone?

        Not with `Contract.shares_keys`, where other code may delete the key, or set it again.
        """
        return (
            hold.state is HELD
            and not self.settings.contract.shares_keys
            and self.deadlines.refresh(hold) < hold.deadline_ns
        )

    def replaced_by(self, hold: Hold) -> list[Hold]:
        """Return the locks that are lost, given that a quorum has granted or confirmed `hold`."""
        is_reader = hold.request.kind.shared
        # Readers do not exclude each other, so a reader need not check the many `others`.
        found = [self.holds.get(hold.key)] if is_reader else self.find(hold.key)
        return [
            earlier
            for earlier in found
            if earlier is not None
            and not (is_reader and earlier.request.kind.shared)
            and self.needs_key(earlier)
            # If the two rounds overlapped, either key may be the one that is left.
            and earlier.granted_ns <= hold.acquire_round.started_at
            and token_of(earlier.token) != token_of(hold.token)
        ]
