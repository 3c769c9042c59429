"""The asyncio facade: `Redlock` and `Lock`, whose verbs are awaited; drives plans under a loop.

One client belongs to one event loop and is shared by all its tasks; it has one connection per
master. Verbs, arguments, results and errors are those of `redlock_fast.Redlock`; no rule of the
lock is decided here: see `rules` and `plan`.

    from redlock_fast.asyncio import Redlock

    async with Redlock(["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"]) as client:
        async with client.lock("invoice:17", ttl=10_000):
            ...
"""

from __future__ import annotations

import asyncio
import contextlib
import warnings
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, ParamSpec, Self, TypeVar

from redlock_fast._api.arguments import Milliseconds, milliseconds
from redlock_fast._api.client import BaseClient, tell_mocks
from redlock_fast._api.decorator import namer, wrapped_coroutine
from redlock_fast._api.lock import BaseContext, BaseLock, Name, OnLost
from redlock_fast._drivers.on_lost import Body, in_task
from redlock_fast._drivers.tasks import Driver
from redlock_fast._io.wait_asyncio import RoundFuture
from redlock_fast._locking import plan
from redlock_fast._locking.plan import deleted, deletion, granted
from redlock_fast._platform.clock import now_ns
from redlock_fast._platform.forks import generation
from redlock_fast._protocol.rules import NS_PER_MS
from redlock_fast._protocol.scripts import COUNT_KEY, QUARANTINE_KEY
from redlock_fast.errors import (
    ClosedError,
    ConfigurationError,
    LockLost,
    NoQuorum,
    NotAcquired,
    RedlockError,
    Report,
)

__all__ = [
    "ClosedError",
    "ConfigurationError",
    "Lock",
    "LockContext",
    "LockLost",
    "NoQuorum",
    "NotAcquired",
    "Redlock",
    "RedlockError",
    "Report",
]

P = ParamSpec("P")
R = TypeVar("R")


class Lock(BaseLock):
    """A lock that was granted. Made by `Redlock`, never by hand.

    It is held until it is released, lost, or past its deadline on our own monotonic clock. A lock
    that is dropped is not released; its ttl ends it.
    """

    async def release(self, *, confirm: bool | None = None) -> bool:
        """Release the lock; see `Redlock.release`."""
        return await self.owner.release(self, confirm=confirm)  # type: ignore[no-any-return]

    async def extend(self, ttl: Milliseconds | None = None) -> bool:
        """Extend the lock in one round; see `Redlock.extend`."""
        return await self.owner.extend(self, ttl)  # type: ignore[no-any-return]

    async def __aenter__(self) -> Self:
        """Raises `LockLost` or `ValueError` if the lock is not held any more."""
        self._enter()
        return self

    async def __aexit__(self, kind: object, exc: BaseException | None, traceback: object) -> None:
        """Release. `LockLost` is raised if the lock was lost meanwhile; when the body raised, its
        exception comes out, and a note on it tells of the loss. Nothing else is raised.
        """
        if not self._to_leave():
            return
        if kind is GeneratorExit:
            # The coroutine is thrown away: it may not wait any more.
            self.owner._release_unseen(self)
            return
        try:  # noqa: SIM105 - as in the sync facade
            await self.release()
        except ClosedError:
            pass
        self._leave(exc)

    async def detach(self) -> str:
        """Give the lock away by its token; see `redlock_fast.Lock.detach`."""
        self.owner._check_held(self)
        async with self._serial():
            token: str = self.owner._give_away(self)
            return token

    async def wait_lost(self, timeout: Milliseconds | None = None) -> bool:
        """Wait until the lock is lost, released, or `timeout` ms are over; see the sync `Lock`."""
        until = plan.FOREVER
        if timeout is not None:
            until = now_ns() + milliseconds("timeout", timeout) * NS_PER_MS
        over = asyncio.Event()
        self.watch(over.set)
        try:
            while self.held and now_ns() < until:
                left = min(self.deadline_ns, until) - now_ns()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(max(left / 1e9, 0)):
                        await over.wait()
            return self.lost
        finally:
            self.unwatch(over.set)

    def _serial(self) -> asyncio.Lock:
        """Extends of one lock are serialised by this."""
        loop = asyncio.get_running_loop()
        if self.guard is None or self.guard[0] is not loop:
            self.guard = (loop, asyncio.Lock())
        guard: asyncio.Lock = self.guard[1]
        return guard


class Redlock(BaseClient):
    """A Redlock client for N independent Redis or Valkey masters, shared by all tasks of a loop.

    The constructor does no I/O and needs no loop; arguments and errors are those of
    `redlock_fast.Redlock`. The client is bound to the loop that it is first used on; while that
    one is open, use from another one is a `RuntimeError`; after it was closed, the client goes on
    with the next one.

    A task may be cancelled, or time out, wherever it waits: what it had sent is cleaned up in the
    background, on the same connections.
    """

    _lock_type = Lock

    def _make_driver(self) -> None:
        self._driver = Driver(self._fleet, self._settings, self._renewals, self._lines)

    # -- one lock --------------------------------------------------------------------------------

    async def acquire(
        self,
        resource: str | bytes,
        ttl: Milliseconds,
        *,
        wait: Milliseconds | float | None = None,
        renew: bool = False,
        fence: bool = False,
    ) -> Lock | None:
        """Acquire the lock of a resource; None when it is taken.

        Arguments and errors: see `redlock_fast.Redlock.acquire`.
        """
        lock = None
        future = self._begin_try(resource, ttl, wait, fence)
        if future is not None:
            await future
            lock = self._granted(future, fence)
        if lock is None or (fence and not lock.number):
            lock, _ = await self._again(resource, ttl, wait, future, fence, lock)
        self._claimed(lock, resource)
        if renew and lock is not None:
            self._renew(lock, None, plan.FOREVER)
        return lock  # type: ignore[no-any-return]

    async def extend(self, lock: Lock, ttl: Milliseconds | None = None) -> bool:
        """Extend a lock to `ttl` ms from now, in one round; False: it is lost.

        Arguments and errors: see `redlock_fast.Redlock.extend`.
        """
        ms = self._extension_ms(lock, ttl)
        if ms < 0:
            return False
        results, round = await self._driver.extend([lock], [ms])
        return self._extended(results[0], round)

    async def release(self, lock: Lock, *, confirm: bool | None = None) -> bool:
        """Release a lock on every master; True: it was ours until now.

        Once begun, the release is sent completely, even if the task is cancelled. With
        `confirm=False` it leaves at the end of this turn of the loop.
        Results and errors: see `redlock_fast.Redlock.release`.
        """
        if not self._releasable(lock):
            return False
        self._driver.enter()  # while the lock is as it was
        if self._hand_on(lock):
            return True
        if not (self._confirm if confirm is None else confirm):
            return (await self.release_many([lock], confirm=False))[0]
        future = self._driver.run(deletion(self._fleet, lock, now_ns()), True)
        try:
            await future
        finally:  # if the task is cancelled, the release goes on all the same
            released: bool = deleted(self._fleet, self._settings, lock, now_ns())
            self._let_go(lock, future.cancelled())
        return released

    def _release_unseen(self, lock: Lock) -> None:
        """Release a lock, and do not wait for the answers."""
        if self._releasable(lock):
            self._driver.send_off(deletion(self._fleet, lock, now_ns()))
            self._let_go(lock, True)

    # One round without a plan, which most calls are: how it begins, and what it comes to.

    def _begin_try(
        self,
        resource: str | bytes,
        ttl: Milliseconds,
        wait: Milliseconds | float | None,
        fence: bool,
    ) -> RoundFuture | None:
        """The first try of an acquire; None: there is to be none, see `_first_try`."""
        round = self._first_try(resource, ttl, wait, fence)
        return None if round is None else self._driver.run(round, True)

    def _granted(self, future: RoundFuture, fence: bool) -> Any:
        try:
            lock = granted(self._fleet, self._settings, future.round, future.now_ns)
            if fence and lock is not None:
                self._fences.give(self._fleet, lock, future.round)
            return lock
        except BaseException:
            self._driver.given_up(future.round)
            self._driver.settle()
            raise

    def _again(
        self,
        resource: str | bytes,
        ttl: Milliseconds,
        wait: Milliseconds | float | None,
        future: RoundFuture | None,
        fence: bool,
        lock: Any,
    ) -> Coroutine[Any, Any, tuple[Any, Any]]:
        """What follows the first try, see `_plan_again`."""
        me = asyncio.current_task()
        round, now = (None, now_ns()) if future is None else (future.round, future.now_ns)
        steps = self._plan_again(resource, ttl, wait, round, now, me, fence, lock)
        call = self._driver.drive(steps)
        return call if self._traces is None else self._traced(call)

    async def _traced(self, call: Coroutine[Any, Any, tuple[Any, Any]]) -> tuple[Any, Any]:
        lock = None
        try:
            lock, round = await call
            return lock, round
        finally:
            if lock is None and self._traces is not None:
                self._traces.tell()

    def lock(
        self,
        resource: Name,
        ttl: Milliseconds = 10_000,
        *,
        wait: Milliseconds | float | None = None,
        renew: bool = True,
        on_lost: OnLost | None = None,
        max_hold: Milliseconds | float | None = None,
        cancel: bool = True,
        fence: bool = False,
    ) -> LockContext:
        """An async context manager that holds a lock while its block runs; also a decorator.

        As `redlock_fast.Redlock.lock`; besides, the task that runs the block is cancelled when the
        lock is lost, and `LockLost` comes out.

        Args:
            cancel: False: the block goes on, and `LockLost` comes at its end. For work that must
                not stop half way, a payment, say.
        """
        return LockContext(self, resource, ttl, wait, renew, on_lost, max_hold, cancel, fence)

    # -- renewal ---------------------------------------------------------------------------------

    def start_renewal(
        self,
        lock: Lock,
        *,
        on_lost: OnLost | None = None,
        max_hold: Milliseconds | float | None = None,
    ) -> None:
        """Renew a lock until it is released, or dropped by the program. To be called in its loop.

        `on_lost` may be a coroutine function. Else see `redlock_fast.Redlock.start_renewal`.
        """
        limit_ns = self._renewable(lock, max_hold)
        self._driver.enter()
        tell = lock.tell if on_lost is None else in_task(on_lost)
        if on_lost is not None and isinstance(lock.tell, Body):  # which is cancelled as before
            lock.tell.on_lost = on_lost
            tell = lock.tell
        self._renew(lock, tell, limit_ns)

    def _renew(self, lock: Lock, tell: OnLost | None, limit_ns: int) -> None:
        self._driver.due(self._renewing(lock, asyncio.current_task(), tell, limit_ns))

    # -- many locks ------------------------------------------------------------------------------

    async def acquire_many(
        self,
        resources: Iterable[str | bytes],
        ttl: Milliseconds,
        *,
        wait: Milliseconds | float | None = 0,
        fence: bool = False,
    ) -> list[Lock | None]:
        """Acquire many locks, each on its own, pipelined; None for each that is already held.

        Arguments and errors: see `redlock_fast.Redlock.acquire_many`.
        """
        steps = self._plan_many(resources, ttl, wait, fence)
        return [] if steps is None else await self._driver.drive(steps)

    async def extend_many(
        self, locks: Iterable[Lock], ttl: Milliseconds | None = None
    ) -> list[bool]:
        """Extend many locks, pipelined; all are finished before anything is raised.

        Results and errors: see `redlock_fast.Redlock.extend_many`.
        """
        results, places, held, ttls = self._extensions(locks, ttl)
        answers, round = await self._driver.extend(held, ttls) if held else ([], None)
        return self._filled(results, places, answers, round)

    async def release_many(
        self, locks: Iterable[Lock], *, confirm: bool | None = None
    ) -> list[bool]:
        """Release many locks, pipelined.

        Results and errors: see `redlock_fast.Redlock.release_many`.
        """
        results, steps = self._plan_release(locks, confirm)
        return results if steps is None else await self._driver.drive(steps)

    # -- asking, handing over ---------------------------------------------------------------------

    async def locked(self, resource: str | bytes) -> bool:
        """Does a quorum of masters hold the key, with any token? `NoQuorum`: they do not say."""
        steps = self._plan_locked(resource)
        return await self._driver.drive(steps)

    async def owned(self, lock: Lock) -> bool:
        """Does a quorum of masters still hold our token? Asks them; see `Lock.held` for no I/O."""
        steps = self._plan_owned(lock)
        return steps is not None and await self._driver.drive(steps)

    async def adopt(
        self,
        resource: str | bytes,
        token: str | bytes,
        ttl: Milliseconds,
        *,
        fence: bool = False,
    ) -> Lock | None:
        """Take over a lock that was handed over by its token; None: no quorum holds that token."""
        steps = self._plan_adopt(resource, token, ttl, fence)
        lock = await self._driver.drive(steps)
        return self._claimed(lock, resource)  # type: ignore[no-any-return]

    async def release_token(self, resource: str | bytes, token: str | bytes) -> bool:
        """Release a lock by its token alone; True: a quorum held that token until now."""
        steps = self._plan_release_token(resource, token)
        return await self._driver.drive(steps)

    # -- the client ------------------------------------------------------------------------------

    async def enroll(self) -> None:
        """Let masters vote that are new: on them no client has ever held a lock.

        When to call it, and errors: see `redlock_fast.Redlock.enroll`.
        """
        clients = self._alone()
        try:
            new = self._may_enroll([await client._votes() for client in clients])
            counting = 0
            for client in [] if new else clients:
                counting += await client.locked(COUNT_KEY)
            if 2 * counting <= len(clients):
                for client in clients:
                    await client._driver.drive(client._plan_vote())
        finally:
            for client in clients:
                await client.aclose()

    async def _votes(self) -> bool:
        """For a client of one master: does it vote?"""
        try:
            await self.locked(QUARANTINE_KEY)
        except NoQuorum as error:
            self._in_quarantine(error)
            return False
        return True

    async def connect(self) -> None:
        """Open the connections ahead of the first lock; optional.

        Returns when each is ready or has failed, or after `connect_timeout`; see `stats` for which.
        """
        generation()  # in a child that C code has forked, the driver is another one now
        await self._driver.connect(self._connect_timeout_ns)

    async def aclose(self) -> None:
        """Disconnect; held locks are not released. Idempotent.

        Waiting tasks get `ClosedError`. Pending deletes are answered first, so that no clean-up is
        lost: until none has answered anything for `master_timeout`, and at most 5 s.
        """
        generation()
        await self._driver.close(self._master_timeout_ns)
        if self._traces is not None:
            self._traces.tell()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.aclose()

    def __del__(self) -> None:
        driver = self._driver
        if driver is not None and driver.abandon():
            warnings.warn(f"unclosed client {self!r}", ResourceWarning, 2, self)


class LockContext(BaseContext):
    """What `Redlock.lock()` returns: an async context manager, and a decorator for `async def`."""

    _body: Body  # (For type checkers; asyncio.pxd makes it a field of a C struct.)

    async def __aenter__(self) -> Lock:
        self._begin()
        try:
            client = self._client
            lock = round = None
            asked = self._resource, self._ttl, self._wait
            future = client._begin_try(*asked, self._fence)
            if future is not None:
                await future
                lock, round = client._granted(future, self._fence), future.round
            if lock is None or (self._fence and not lock.number):
                lock, round = await client._again(*asked, future, self._fence, lock)
            client._claimed(lock, self._resource)
            self._entered(lock, round)
            self._body = Body(asyncio.current_task() if self._cancel else None, self._on_lost)
            client._renew(lock, self._body, self._max_hold_ns)
            return lock  # type: ignore[no-any-return]
        except BaseException:
            self._end()
            raise

    async def __aexit__(self, kind: object, exc: BaseException | None, traceback: object) -> None:
        lock = self._end()
        if lock is None:
            return
        if self._body.leave() and isinstance(exc, asyncio.CancelledError):
            try:
                await lock.__aexit__(None, None, None)
            except LockLost as error:
                raise error from exc
        await lock.__aexit__(kind, exc, traceback)

    def __call__(self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        """Decorate: every call acquires the lock anew, and releases it.

        Raises:
            TypeError: no coroutine function, or one whose body runs after the call, as a
                generator's does. A call that returns something of the kind is a `TypeError` too.
        """
        return wrapped_coroutine(
            function, namer(self._resource, function), lambda name: self._another(name)
        )


tell_mocks(Redlock, Lock)
