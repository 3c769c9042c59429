"""The states of a waiter, and the choice of the next one. No function here changes anything."""

# Compiled by Cython, with the C types of states.pxd.

from enum import Enum
from typing import Final

from redlock_fast._locking.waiting.contender import Contender
from redlock_fast._locking.waiting.position import FAILED
from redlock_fast._locking.waiting.wait_queue import WaitQueue
from redlock_fast._protocol.round.rules import FOREVER


class WaiterState(Enum):
    """What a waiter does next. Each has one step in `Waiter.wait`."""

    ASLEEP = "waits for a notification, or until something is due"
    ASKING = "asks the masters' queue, and joins it if the client's entry is not there"
    JOINING = "the same, but also joins an empty queue"
    TRYING = "tries to get a key that may be free"
    TRYING_EARLY = "is second in the masters' queue, and tries before it is notified"
    HANDED_OVER = "takes over the lock of a local caller"
    TIMED_OUT = "has reached its time limit, or cannot wait: `last_chance` decides"


ASLEEP: Final = WaiterState.ASLEEP
ASKING: Final = WaiterState.ASKING
JOINING: Final = WaiterState.JOINING
TRYING: Final = WaiterState.TRYING
TRYING_EARLY: Final = WaiterState.TRYING_EARLY
HANDED_OVER: Final = WaiterState.HANDED_OVER
TIMED_OUT: Final = WaiterState.TIMED_OUT


def choose_locally(caller: Contender, queue: WaitQueue, now: int) -> WaiterState | None:
    """Return the next state; None if the caller is first, and its client's position decides."""
    if caller.given is not None:
        return HANDED_OVER
    if caller.offer is not None:
        return TRYING
    if now >= caller.call.limit_ns:
        return TIMED_OUT
    if queue.entries[0] is not caller:
        return ASLEEP
    return TIMED_OUT if caller.is_fair() and queue.position.is_denied() else None


def choose_behind(caller: Contender, queue: WaitQueue, now: int) -> WaiterState:
    """Return the first caller's next state while other clients are ahead."""
    if now >= early_attempt_ns(caller, queue):
        return TRYING_EARLY
    return ASKING if now >= queue.position.refresh_ns else ASLEEP


def choose_at_head(
    caller: Contender, queue: WaitQueue, uses_queue: bool, is_held: bool, now: int
) -> WaiterState:
    """Return the first caller's next state while no client is known to be ahead.

    Args:
        uses_queue: the caller must consult the masters' queue before an attempt.
        is_held: a key has a holder behind which the caller must queue.
    """
    position = queue.position
    may_be_free = now >= queue.next_attempt_ns()
    if uses_queue:
        if is_held and not may_be_free and not position.entry and position.state is not FAILED:
            return JOINING
        if now >= position.refresh_ns:
            return ASKING
        if awaits_queue(caller, queue):
            return ASLEEP
    return TRYING if may_be_free else ASLEEP


def awaits_queue(caller: Contender, queue: WaitQueue) -> bool:
    """Must the caller do without attempts until the masters' queue replies again?"""
    return queue.position.state is FAILED and caller.is_fair()


def early_attempt_ns(caller: Contender, queue: WaitQueue) -> int:
    """Return when the next early attempt is due; `FOREVER` if this caller makes none."""
    position = queue.position
    return position.early_ns if position.early_attempts and not caller.strict else FOREVER
