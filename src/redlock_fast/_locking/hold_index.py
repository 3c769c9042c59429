"""The table of a client's locks by their key. Only this module changes it.

Local callers look there for a lock to wait behind, and any reply about a key for the locks whose
loss it shows.
"""

# Compiled by Cython, with the C types of hold_index.pxd.

import cython

from redlock_fast._locking.hold import HELD, TRYING, Hold
from redlock_fast._locking.label import token_of
from redlock_fast._locking.renewal.deadlines import Deadlines
from redlock_fast._locking.request import Settings


@cython.no_gc_clear  # the finalizer of a lock in the same garbage cycle still uses this object
@cython.cclass
class HoldIndex:
    """The locks of one `Session`, by key.

    Attributes:
        holds: at most one exclusive lock or attempt for each key. A batch's locks enter it once
            they are granted, but its attempts never do.
        others: the locks that are not in `holds`, as an ordered set for each key. These are read
            locks, and locks whose place a later one has taken without proving their loss.
    """

    def __init__(self, settings: Settings, deadlines: Deadlines) -> None:
        self.holds: dict[bytes, Hold] = {}
        self.others: dict[bytes, dict[Hold, None]] = {}
        self.settings = settings
        self.deadlines = deadlines

    # -- writing

    def add_attempt(self, hold: Hold) -> None:
        """List an attempt if its key has no entry, so that local callers do not compete with it."""
        self.holds.setdefault(hold.key, hold)

    def add_exposed(self, hold: Hold) -> None:
        """List a lock if its key has no entry, so that `release_token` finds it by its token."""
        self.holds.setdefault(hold.key, hold)

    def pass_to_waiter(self, hold: Hold) -> None:
        """Give a key's entry to a local waiter's lock, which was granted or is handed over."""
        self.holds[hold.key] = hold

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
        if hold.state is HELD:
            self.others.setdefault(hold.key, {})[hold] = None

    def vacate(self, hold: Hold) -> bool:
        """Remove a lock or attempt from `holds`. Returns whether it was there."""
        if self.holds.get(hold.key) is not hold:
            return False
        del self.holds[hold.key]
        return True

    def discard(self, hold: Hold) -> None:
        """Remove a lock that has ended from `others`, if it is there."""
        others = self.others.get(hold.key)
        if others is not None:
            others.pop(hold, None)
            if not others:
                del self.others[hold.key]

    def shrink(self) -> None:
        """Free the table of `holds` if that is empty. A dict keeps it when its keys are deleted."""
        if not self.holds:
            self.holds.clear()

    # -- reading

    def attempts(self) -> list[Hold]:
        """Return the attempts in progress, behind which local callers may be waiting."""
        return [hold for hold in list(self.holds.values()) if hold.state is TRYING]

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
