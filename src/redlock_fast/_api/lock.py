"""What both facades' locks and with-blocks have in common: all that neither sends nor waits.

The facades (`client`, `asyncio`) add the verbs.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from inspect import Parameter, Signature
from typing import Any, NoReturn, TypeAlias

from redlock_fast._api import arguments
from redlock_fast._api.arguments import Milliseconds, resource_key
from redlock_fast._api.decorator import check_name
from redlock_fast._locking.hold import HELD, LOST, RELEASED, Hold, OnLost
from redlock_fast._locking.plan import FOREVER, ended
from redlock_fast._locking.telemetry import reports_of, shown
from redlock_fast._platform.clock import now_ns
from redlock_fast._platform.forks import generation
from redlock_fast._protocol.round import Round
from redlock_fast._protocol.rules import NS_PER_MS
from redlock_fast.errors import LockLost, NotAcquired

log = logging.getLogger("redlock_fast")

# What `lock()` takes: a resource; for a decorator also a function that makes it for each call.
Name: TypeAlias = str | bytes | Callable[..., str | bytes]


class BaseLock(Hold):
    """What a lock knows of itself."""

    __signature__ = Signature()  # not made by hand

    def __init__(self, *args: object, **kwargs: object) -> None:
        raise TypeError("a Lock is made by Redlock.acquire(), not by hand")

    @property
    def token(self) -> str:
        """The random value that signs this lock on the masters: 40 hex digits.

        A program that knows it can release the lock: keep it out of logs.
        """
        self.told = True
        return self.secret.decode()

    @property
    def ttl(self) -> int:
        """What the key's expiry was last set to, in ms."""
        return self.ttl_ms

    @property
    def validity(self) -> float:
        """How long the lock was good for when it was granted, in ms."""
        return self.validity_ns / NS_PER_MS

    def _look(self) -> int:
        """The time. For a lock of this process.

        Past the deadline of a lock that is renewed, what has arrived is read before, without
        waiting: Python may have been late, and the standby has renewed the lock. If it has not, the
        loss is final.
        """
        now: int = now_ns()
        if self.cover is not None and now >= self.deadline_ns and self.owner._driver.catch_up():
            now = now_ns()
            self.is_over(now)
        return now

    @property
    def fence(self) -> int | None:
        """A number that grows from holder to holder of a lock; None without `fence=True`."""
        return self.number or None

    def remaining(self) -> float:
        """How long the lock is still ours, in ms; 0.0 when it is not held. Waits for nothing."""
        if self.state != HELD or self.process != generation():
            return 0.0
        now = self._look()
        return max(self.deadline_ns - now, 0) / NS_PER_MS

    @property
    def held(self) -> bool:
        """Not released, not lost, before its deadline, and taken by this process.

        No server is asked.
        """
        if self.state != HELD or self.process != generation():
            return False
        now = self._look()
        return now < self.deadline_ns

    def __bool__(self) -> bool:
        return self.held

    @property
    def lost(self) -> bool:
        """Lost, or past its deadline without a release; then it is never held again."""
        if self.state == HELD:
            return self.process == generation() and not self.held
        return self.state == LOST

    def raise_if_lost(self) -> None:
        """Raise `LockLost` if the lock was lost or its validity is over.

        A lock that was released is not lost.
        """
        if self.state == LOST:
            raise self._lost(self.reason)
        if self.process != generation():
            raise self._lost("foreign")
        if self.state != RELEASED and not self.held:
            raise self._lost("expired")

    @property
    def release_pending(self) -> bool:
        """Released, but a quorum has not confirmed yet that the key is gone. No I/O.

        The client sends the deletion again in the background, until the lock's ttl has ended it.
        """
        round: Round | None = self.ending
        return round is not None and round.pending(self.place) and now_ns() < self.deadline_ns

    def _enter(self) -> None:
        """Begin a with-block. Raises LockLost or ValueError if the lock is not held."""
        if self.process == generation():  # a forked child's block is left without a word, too
            self.owner._check_held(self)

    def _to_leave(self) -> bool:
        """At the end of a with-block: is there anything to release, or to complain about?"""
        return self.process == generation() and self.state != RELEASED

    def _leave(self, exc: BaseException | None) -> None:
        """End a with-block, whose lock is released or lost: raise the loss, or note it on `exc`.

        Args:
            exc: the body's exception.
        """
        if self.state == HELD:  # nothing could be sent: the client was closed in the body
            if now_ns() < self.deadline_ns:
                name = shown(self.resource)
                extra = {"redlock_resource": self.resource}
                log.warning("lock %s stays until its ttl: the client is closed", name, extra=extra)
                return
            self.lose("expired")
        if self.state != LOST:
            return
        failure = self._lost(self.reason)
        if exc is None:
            raise failure
        exc.add_note(f"{type(failure).__name__}: {failure}")

    def _over(self) -> None:
        """It is not held any more."""
        Hold._over(self)
        if self.owner is not None:
            lines = self.owner._lines
            lines.end(self.key, self.origin)
            if self.context is not None and (self.state == LOST or self.ending is None):
                ended(self.owner._fleet, self, now_ns())  # else `deleted` knows how

    def _lost(self, reason: str) -> LockLost:
        why = "its validity is over" if reason == "expired" else "the masters do not hold our token"
        return LockLost(f"lock {shown(self.resource)} was lost: {why}", reason)

    def __repr__(self) -> str:
        if self.process != generation():
            state = "another process'"
        elif self.state == HELD:
            state = f"{self.remaining():.0f} ms left"
        else:
            state = "lost" if self.state == LOST else "released"
        return f"<Lock {shown(self.resource)}, {state}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a Lock cannot be pickled or copied, it belongs to one process; "
            "hand its token over, and take it up with Redlock.adopt()"
        )

    __copy__ = __reduce__

    def __deepcopy__(self, memo: Any) -> NoReturn:
        self.__reduce__()


class BaseContext:
    """What `Redlock.lock()` returns, without its verbs."""

    __signature__ = Signature([Parameter("function", Parameter.POSITIONAL_ONLY)])  # of its objects

    # For type checkers; locks.pxd makes them fields of a C struct.
    _client: Any
    _resource: Any
    _ttl: Milliseconds
    _wait: Milliseconds | float | None
    _on_lost: OnLost | None
    _max_hold_ns: int  # 0: it is not renewed
    _cancel: bool  # asyncio: a loss cancels the block
    _fence: bool
    _used: bool
    _lock: Any

    def __init__(
        self,
        client: Any,
        resource: Name,
        ttl: Milliseconds,
        wait: Milliseconds | float | None,
        renew: bool,
        on_lost: OnLost | None,
        max_hold: Milliseconds | float | None,
        cancel: bool = False,
        fence: bool = False,
    ) -> None:
        if callable(resource):
            check_name(resource)
            self._used = True  # there is no name yet
        else:
            resource_key(resource)
        ms = client._ttl_ms(ttl)
        arguments.wait_ns(wait, FOREVER)
        self._client = client
        self._resource = resource
        self._ttl = ttl
        self._wait = wait
        self._on_lost = on_lost
        self._max_hold_ns = FOREVER
        if max_hold is not None:
            self._max_hold_ns = arguments.max_hold_ns(max_hold, ms, FOREVER)
        if not renew:
            self._max_hold_ns = 0
        self._cancel = cancel
        self._fence = fence

    def _another(self, resource: Any) -> Any:
        """A context like this one, for a call of a decorated function."""
        other: Any = type(self).__new__(type(self))
        other._client = self._client
        other._resource = resource
        other._ttl = self._ttl
        other._wait = self._wait
        other._on_lost = self._on_lost
        other._max_hold_ns = self._max_hold_ns
        other._cancel = self._cancel
        other._fence = self._fence
        return other

    def _begin(self) -> None:
        if self._used:
            if callable(self._resource):
                raise TypeError(
                    "cannot enter: this lock is named after the arguments of a call, so it is good "
                    "as a decorator only; in a with-block, give lock() the name itself"
                )
            raise RuntimeError("cannot enter: this context is in use; make another with lock()")
        self._used = True

    def _entered(self, lock: Any, round: Any) -> Any:
        if lock is None:
            raise NotAcquired(
                f"lock {shown(self._resource)} is already held",
                reports_of(self._client._fleet, round),
            )
        self._lock = lock
        return lock

    def _end(self) -> Any:
        """The lock that was entered, if any; the context may be entered again."""
        lock, self._lock = self._lock, None
        self._used = False
        return lock
