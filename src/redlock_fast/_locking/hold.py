"""The client-side state of one lock. Only its `Session` changes its `State`."""

# Compiled by Cython, with the C types of hold.pxd.

from collections.abc import Callable
from contextvars import Context
from enum import Enum
from typing import Any, Final

import cython

from redlock_fast._locking.plan import Wait
from redlock_fast._locking.renewal.expiry import Expiry
from redlock_fast._locking.request import Request
from redlock_fast._platform.step_log import quoted
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.round.rules import FOREVER, NO


class State(Enum):
    """A lock's state. TRYING leads to HELD or ABANDONED; HELD to RELEASED, LOST or ABANDONED.

    RELEASED becomes LOST if the replies to a release or `detach` prove that the key was gone.
    """

    TRYING = "trying"
    HELD = "held"
    RELEASED = "released"  # also handed over, or detached
    LOST = "lost"
    ABANDONED = "abandoned"  # refused, interrupted, or dropped by the program


TRYING: Final = State.TRYING
HELD: Final = State.HELD
RELEASED: Final = State.RELEASED
LOST: Final = State.LOST
ABANDONED: Final = State.ABANDONED
# The two reasons for a loss, which users see as `LockLost.reason`. Code that compares a reason with
# one of them assumes that there is no third.
EXPIRED: Final = "expired"  # the lock's deadline has passed; its keys may still be there
FOREIGN: Final = "foreign"  # before that deadline, a majority no longer had the lock's token
# Added to the key of an adopted lock to give that of its claim.
CLAIM_SUFFIX: Final = b":adopter"


class LockView:
    """The session's interface to a lock's holder. The public `Lock` inherits these methods."""

    def _report_lost(self, reason: str) -> None:
        """Schedule the report of the loss to the program. This call must run no user code."""

    def _is_abandoned(self) -> bool:
        """Is the task that should release the lock unable to do so?"""
        return False

    def _is_of_caller(self) -> bool:
        """Did the current thread or task acquire the lock?"""
        return False

    def _cancelled_task(self) -> Any:
        """Return the task that holds the lock if it has been cancelled meanwhile, else None."""
        return None

    def _encloses_caller(self) -> bool:
        """Is the caller inside a `with` block whose exit is the only way to release this lock?"""
        return False


# Not tracked by the garbage collector, which saves most of its work on a batch. Only `context` can
# form a reference cycle, and it is cleared when the lock ends.
@cython.no_gc
@cython.freelist(1024)
@cython.cclass
class Hold:
    """The state of one attempt to acquire a lock, and of the lock once it is granted.

    Attributes:
        request: the options of the acquisition.
        name, key: the resource as the caller named it, and as bytes. Once there is a `Lock`, the
            name is a plain str or bytes.
        token: with its label, if any. Empty after a local hand-over, which passes it on.
        exposed: the program knows the token, so other clients may use it.
        has_block: a `with` block releases the lock when it ends.
        state: see `State`.
        reason: why it is LOST: `EXPIRED` or `FOREIGN`.
        process: the fork generation of the process that acquired the lock.
        acquire_round, item: the round that acquires or adopts the lock, and its index in that
            round.
        release_round, release_item: the same for its release.
        reached: bits of the masters that were sent its key.
        ttl_ms: its ttl, since the grant or the last extension.
        deadline_ns: until when the lock is ours.
        granted_ns, validity_ns: when the lock was granted, and its remaining validity then.
        fence: its fencing token, or 0.
        expiry: made when it is first tracked or extended.
        view_ref: its `LockView`, weakly referenced, so that renewal stops if the program drops it.
            The program never has that of a claim, which is kept until the adopted lock ends.
        end_waits: notified when the lock ends, or its deadline is lowered.
        claim: the second lock of an `adopted_lock()` block.
        context: the caller's `contextvars` context, if there is a tracer.
    """

    request: Request
    name: str | bytes
    key: bytes
    token: bytes
    exposed: bool
    has_block: bool
    state: State
    reason: str
    process: int
    acquire_round: Round
    item: int
    release_round: Round | None
    release_item: int
    reached: int
    ttl_ms: int
    deadline_ns: int
    granted_ns: int
    validity_ns: int
    fence: int
    expiry: Expiry | None
    view_ref: Callable[[], LockView | None] | None
    end_waits: list[Wait] | None
    claim: Hold | None
    context: Context | None

    def __repr__(self) -> str:
        reason = self.reason and f" ({self.reason})"
        return f"<Hold {quoted(self.key)}: {self.state._value_}{reason}, ttl {self.ttl_ms} ms>"

    def voters(self) -> int:
        """Bits of the masters that may hold our key.

        Masters that refused the SET are excluded. If such a master has our token anyway, it is the
        same server as another master, and must not count twice.
        """
        bits = self.reached & ~self.acquire_round.taken_by(self.item)
        if self.expiry is None or self.expiry.repair is None:
            return bits
        return self.expiry.repair.voters(bits)

    def may_be_split(self) -> bool:
        """Return whether to retry a possible split vote: refused, but granted by some master.

        Of simultaneous attempts, the first to reach any master gets that grant as its first reply.
        So a caller without any grant can leave the retry to another caller. A call with a positive
        `wait` gets no such extra retry.
        """
        round = self.acquire_round
        is_refused = round.verdict(self.item) == NO and self.request.wait_ns <= 0
        return is_refused and round.granted(self.item, FOREVER) != 0

    def witnesses(self, by_ns: int, in_doubt: int) -> int:
        """Masters whose confirmation counts even if it is read after the deadline (rule 7).

        They had the key by `by_ns`, and no SET of it can still reach them. So if they have it
        later, no other client has had it in between.

        Args:
            in_doubt: masters that may still run a lost command of this lock.
        """
        bits = self.acquire_round.granted(self.item, by_ns)
        if self.expiry is None or self.expiry.repair is None:
            return bits
        repair = self.expiry.repair
        # A repaired master had lost the key, so its grant no longer counts.
        had_key = bits & ~repair.repaired | repair.confirmed
        may_get_late_set = repair.repaired & in_doubt
        return had_key & ~may_get_late_set

    def longest_ms(self) -> int:
        """Return the longest ttl that the keys may have; even a failed extension may have run."""
        return self.ttl_ms if self.expiry is None else max(self.ttl_ms, self.expiry.ttl_ms)

    def is_release_pending(self, now: int) -> bool:
        """Return whether no quorum has confirmed the lock's delete, and its key may still exist."""
        round = self.release_round
        return round is not None and round.pending(self.release_item) and now < self.deadline_ns

    def notify_on_end(self, wait: Wait) -> None:
        """Notify `wait` when the lock ends or its deadline is lowered, until `stop_notifying`."""
        end_waits = [wait]
        end_waits += self.end_waits or ()
        self.end_waits = end_waits

    def stop_notifying(self, wait: Wait) -> None:
        """Undo `notify_on_end`, unless the end of the lock has done so."""
        if self.end_waits and wait in self.end_waits:
            self.end_waits.remove(wait)


def new_hold(request: Request, name: str | bytes, round: Round, item: int) -> Hold:
    """Create the `Hold` for one item of a round that acquires or adopts."""
    hold: Hold = Hold.__new__(Hold)
    hold.request = request
    hold.name = name
    hold.key = round.key_of(item)
    hold.token = round.token_of(item)
    hold.state = TRYING
    hold.reason = ""
    hold.acquire_round = round
    hold.item = item
    hold.ttl_ms = request.ttl_ms
    return hold
