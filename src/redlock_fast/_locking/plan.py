"""The contract between the policy of the lock and what carries it out.

A plan is a generator that never waits itself. It yields

    a Round        run this round to its end
    a Wait         wait until it is notified, or its time has come
    an AnyRound    begin rounds, and wait as for a `Wait`, or until one of them ends
    None           read what has arrived, without waiting

and is sent the time when that is done. It returns its result, or raises. A driver that stops early
closes the generator, which then cleans up what it has sent.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Final, Protocol, TypeAlias, TypeVar

from redlock_fast._protocol.renewal_handle import RenewalHandle
from redlock_fast._protocol.round import Round

ALL_MASTERS: Final = 0xFFFFFFFF
# Compiled loops keep the GIL, so a batch lets other callers run after so many items.
SLICE: Final = 4096
# A master that replies has read by then what connections that are gone had brought it.
STRAY_NS: Final = 60_000_000_000


class Wait:
    """A step of a plan: wait for `notify`, at most until `until_ns`.

    A time in the past only lets other threads or tasks run.

    Attributes:
        notified: `notify` was called since the driver last resumed the plan.
        wake: set by the driver while it waits.
        listens: the notification may depend on a message to the client's subscriber.
        caller: the `Driver.caller` that waits, where others need to know.
    """

    notified: bool
    wake: Callable[[], object] | None
    listens: bool
    caller: object

    def __init__(self, until_ns: int) -> None:
        self.until_ns = until_ns

    def notify(self) -> None:
        """End the current wait, or else the next one."""
        if not self.notified:
            self.notified = True
            if self.wake is not None:
                self.wake()


class AnyRound(Wait):
    """A `Wait` during which rounds run, and which is over when one of them ends, or earlier.

    The others stay open for the next time that it is yielded. A plan that stops abandons them.

    Attributes:
        new: rounds that the driver is to begin, and move to `open`.
        open: rounds whose end the driver has not seen yet, as keys.
    """

    def __init__(self) -> None:
        Wait.__init__(self, 0)
        self.new: list[Round] = []
        self.open: dict[Round, None] = {}


T = TypeVar("T")
Plan: TypeAlias = Generator[Round | Wait | None, int, T]
# Called with the index of a master, its message (None: the subscription has begun), and the time.
Listener: TypeAlias = Callable[[int, bytes | None, int], object]


class Subscriptions(Protocol):
    """Delivers what masters publish. Any message may be late or lost."""

    def listen(self, channel: bytes, key: bytes, listener: Listener) -> int:
        """Subscribe where `key` lives. Returns the bits of masters that have confirmed already."""

    def ignore(self, channel: bytes, linger: bool) -> None:
        """Drop the listener. `linger`: keep the subscription for a while, for the next one."""

    def pipelined(self, action: Callable[[], object]) -> None:
        """Call `action`, and send all the subscriptions that it changes in one write."""

    def is_refused(self) -> bool:
        """Have masters lately refused to subscribe this client?"""


class Driver:
    """What a `Session` needs from threads, from an event loop, or from the simulator.

    Each driver also runs plans, by a method that blocks or by a coroutine.

    Attributes:
        subscriber: for notifications of waiters.
        maintenance_wait: what the plan `maintain` yields, while it runs.
    """

    subscriber: Subscriptions
    maintenance_wait: Wait | None

    def now(self) -> int:
        """The time on the clock of all deadlines, in ns."""
        raise NotImplementedError

    def caller(self) -> object:
        """What is equal for all calls of the current thread or task, and does not keep it alive."""
        raise NotImplementedError

    def enter(self) -> None:
        """Raise `ClosedError` or `RuntimeError` if the caller may not use the client now."""
        raise NotImplementedError

    def call_at(self, due_ns: int) -> None:
        """Have the plan `maintain` run in the background, at this time or earlier."""
        raise NotImplementedError

    def wake_maintenance(self, due_ns: int) -> None:
        """The part of `call_at` for a `maintain` that runs already."""
        if self.maintenance_wait is not None and due_ns < self.maintenance_wait.until_ns:
            self.maintenance_wait.notify()

    def is_stopping(self) -> bool:
        """Is `maintain` to return as soon as it has done what is due by now?"""
        return False

    def catch_up(self) -> bool:
        """Read what has arrived, without waiting. False: that cannot be done now."""
        raise NotImplementedError

    def renewal_handle(
        self, key: bytes, token: bytes, ttl_ms: int, drift_ns: int, limit_ns: int
    ) -> RenewalHandle | None:
        """Have the native renewer look after a lock, until `limit_ns`. None: there is none."""
        raise NotImplementedError

    def close_after_fork(self) -> None:
        """In a forked child, which has a new driver: close what was inherited."""
        raise NotImplementedError
