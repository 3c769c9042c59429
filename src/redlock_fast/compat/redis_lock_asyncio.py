"""Drop-in for redis-py's asyncio `Lock`, over `redlock_fast.asyncio.Redlock`.

    # was: from redis.asyncio.lock import Lock
    from redlock_fast.compat.redis_lock_asyncio import Lock

    async with Lock(client, "invoice:17", timeout=10):  # seconds
        ...
    async with client.lock("invoice:17", timeout=10, lock_class=Lock):  # the same
        ...

Arguments, results, errors and differences are those of `redlock_fast.compat.redis_lock`; the verbs
are awaited. Besides, tasks that share a lock object each release what they have acquired.
"""

from __future__ import annotations

import asyncio  # by this name, as in the original, where tests replace it
from asyncio import current_task
from collections.abc import Awaitable, Callable
from threading import local
from typing import Any, Literal, Self

from redlock_fast import asyncio as aio
from redlock_fast.compat._shared import native
from redlock_fast.compat._shared.redis_lock_base import (
    PATIENCE_MS,
    BaseLock,
    HeldBy,
    Servers,
    has_moved,
    secret_of,
)
from redlock_fast.compat._shared.values import span
from redlock_fast.errors import NoQuorum

__all__ = ["Lock"]


class _Client(aio.Redlock):
    """Disconnects when it is dropped, and does not complain: its user cannot close it."""

    def __del__(self) -> None:
        native.abandon(self)


class _HeldByTask(HeldBy, local):
    """The last one, since `asyncio.wait_for` may have acquired it in a task of its own."""

    def _caller(self) -> Any:
        try:
            return current_task()
        except RuntimeError:
            return None  # no loop is running


class Lock(BaseLock):
    """A lock on one server, by an asyncio client of redis-py or valkey-py.

    Arguments, attributes and errors: see `redlock_fast.compat.redis_lock.Lock`.
    """

    _servers = Servers(_Client)
    _local_type = _HeldByTask

    async def __aenter__(self) -> Self:
        """Acquire the lock. Raises `LockError` if that took too long."""
        if not await self.acquire():
            raise self._error("LockError", "the lock was not acquired in time")
        return self

    async def __aexit__(self, kind: object, exc: BaseException | None, traceback: object) -> None:
        """Release the lock. `LockError`: it was not ours any more, and the body raised nothing."""
        try:
            await self.release()
        except self._server.exceptions.LockError as error:
            self._left_unowned(error, exc)

    async def acquire(
        self,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: str | bytes | None = None,
        *,
        sleep: float | None = None,
    ) -> bool:
        """Acquire the lock; see the sync `Lock.acquire`. A cancelled call leaves no key behind."""
        wait_ms = self._wait_ms(blocking, blocking_timeout)
        if token is None and getattr(self.do_acquire, "__func__", None) is _DO_ACQUIRE:
            return await self._acquire(wait_ms)
        pause = self.sleep if sleep is None else sleep
        return await self._poll(self._token(token), pause, wait_ms / 1000)

    async def _acquire(self, wait_ms: float) -> bool:
        client = self._server.client
        key, ttl, renew = self._key(), self._ttl(), self._is_renewed()
        first_ms = min(wait_ms, PATIENCE_MS)
        tries = 1 if wait_ms else 2  # a call that waits tries again by itself
        hold = await self._call(client.acquire, key, ttl, wait=first_ms, renew=renew, tries=tries)
        if hold is None and wait_ms > first_ms:
            wait_ms -= first_ms
            hold = await self._call(client.acquire, key, ttl, wait=wait_ms, renew=renew, tries=1)
        return self._keep(hold)

    async def _poll(self, token: bytes, sleep: float, wait_s: float) -> bool:
        """Acquire the lock by `do_acquire`, as the original does."""
        time = asyncio.get_running_loop().time
        end = time() + wait_s
        while not await self.do_acquire(token):
            if not wait_s or time() + sleep > end:
                return False
            await asyncio.sleep(sleep)
        self.local.token = token
        return True

    async def do_acquire(self, token: bytes) -> bool:
        """Try once to acquire the lock with this token.

        As it may sign another caller's lock, too, this is the original's way: a single command of
        the redis-py client, and no deletion if that fails. The key ends with its expiry then.
        """
        ttl_ms = self._ttl_ms()
        if not await self.redis.set(self.name, token, nx=True, px=ttl_ms):
            return False
        hold = await self._ask(native.adopt, token, span(ttl_ms))
        if self._keep(hold) and self._is_renewed():
            self._server.client.start_renewal(hold)
        return hold is not None

    async def locked(self) -> bool:
        """Whether the server has the lock's key, with any token."""
        return bool(await self._call(self._server.client.locked, self._key()))

    async def owned(self) -> bool:
        """Whether the server still has the lock's key with our token."""
        token = secret_of(self.local.held)
        return token is not None and bool(await self._ask(native.owned, token))

    async def release(self) -> None:
        """Release the lock; see the sync `Lock.release`."""
        held = self.local.held
        if held is None:
            raise self._error("LockError", "cannot release a lock that is not owned here")
        try:
            if getattr(self.do_release, "__func__", None) is _DO_RELEASE:
                await self._release(held)
            else:
                await self.do_release(self.local.token)
        except self._server.exceptions.LockNotOwnedError:
            self.local.drop(held)
            raise
        self.local.drop(held)

    async def do_release(self, expected_token: bytes) -> None:
        """Release the lock that this token signs, or raise `LockNotOwnedError`."""
        held = self.local.held
        await self._release(held if secret_of(held) == expected_token else expected_token)

    async def _release(self, held: Any) -> None:
        hold = self._native(held)
        if hold is None:
            # (Once: it is sent again by itself, and a second one would not find the key.)
            released = await self._ask(native.release_token, secret_of(held), tries=1)
        else:
            # (Released: by a call before this one, which was cancelled.)
            released = await self._server.client.release(hold) or native.is_released(hold)
        if not released:
            raise self._not_owned("release")

    def extend(self, additional_time: float, replace_ttl: bool = False) -> Awaitable[Literal[True]]:
        """Let the lock last longer; see the sync `Lock.extend`.

        That it is not held, or has no timeout, is raised by the call; the rest when it is awaited.
        """
        self._extendable("extend")
        return self.do_extend(additional_time, replace_ttl)

    async def do_extend(self, additional_time: float, replace_ttl: bool) -> Literal[True]:
        """Extend the lock that is held, or raise `LockNotOwnedError`."""
        left_ms = 0
        if not replace_ttl:
            hold = self._native(self.local.held)
            left_ms = await self.redis.pttl(self.name) if hold is None else self._left_ms(hold)
        return await self._set_ttl(self._extended_ms(additional_time, left_ms), "extend")

    def reacquire(self) -> Awaitable[Literal[True]]:
        """Let the lock last for its timeout from now on. Raises as `extend` does."""
        self._extendable("reacquire")
        return self.do_reacquire()

    async def do_reacquire(self) -> Literal[True]:
        """Renew the lock that is held, or raise `LockNotOwnedError`."""
        return await self._set_ttl(self._extended_ms(self.timeout or 0, 0), "reacquire")

    async def _set_ttl(self, ttl_ms: int, what: str) -> Literal[True]:
        held = self.local.held
        hold = self._native(held)
        if ttl_ms <= 0:
            extended = await self.owned()
        elif hold is None:
            hold = await self._ask(native.adopt, secret_of(held), span(ttl_ms))
            extended = self._keep(hold)
        else:
            extended = await self._call(self._server.client.extend, hold, span(ttl_ms))
        if not extended:
            raise self._not_owned(what)
        return True

    async def _ask(self, verb: Callable[..., Any], *args: Any, tries: int = 2) -> Any:
        """Call a function of `native` for this lock. Raises what `_call` does."""
        return await self._call(verb, self._server.client, self._key(), *args, tries=tries)

    async def _call(
        self, verb: Callable[..., Any], *args: Any, tries: int = 2, **keywords: Any
    ) -> Any:
        """Call the native client. Raises what redis-py would for a server that does not answer.

        If the lock has moved to another master, the second try finds it there.
        """
        while True:
            tries -= 1
            try:
                return await verb(*args, **keywords)
            except NoQuorum as error:
                if not tries or not has_moved(error):
                    raise self._failure(error) from error


_DO_ACQUIRE = Lock.do_acquire
_DO_RELEASE = Lock.do_release
