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

import redis.asyncio.lock

from redlock_fast.compat._shared import native
from redlock_fast.compat._shared.fast import AsyncFast
from redlock_fast.compat._shared.redis_lock_base import (
    PATIENCE_MS,
    BaseLock,
    HeldBy,
    has_moved,
    scripts_of,
    secret_of,
)
from redlock_fast.compat._shared.values import span
from redlock_fast.errors import NoQuorum

__all__ = ["Lock"]


class _HeldByTask(HeldBy, local):
    """The last one, since `asyncio.wait_for` may have acquired it in a task of its own."""

    def _caller(self) -> Any:
        try:
            return current_task()
        except RuntimeError:
            return None  # no loop is running


class Lock(BaseLock, redis.asyncio.lock.Lock):
    """A lock on one server, by an asyncio client of redis-py or valkey-py.

    Arguments, attributes and errors: see `redlock_fast.compat.redis_lock.Lock`.
    """

    _native_type = AsyncFast
    _plain_scripts = (None, None, None, *scripts_of(redis.asyncio.lock.Lock)[3:])
    _new_local = _HeldByTask

    async def __aenter__(self) -> Self:
        """Acquire the lock. Raises `LockError` if that took too long."""
        if not await self.acquire():
            raise self._error("LockError", "the lock was not acquired in time")
        return self

    async def __aexit__(self, kind: object, exc: BaseException | None, traceback: object) -> None:
        """Release the lock. `LockError`: it was not ours any more, and the body raised nothing."""
        try:
            await self.release()
        except self._errors.LockError as error:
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
            client = self._fast()
            if client is not None:
                return await self._acquire(client, wait_ms)
        pause = self.sleep if sleep is None else sleep
        return await self._poll(self._token(token), pause, wait_ms / 1000)

    async def _acquire(self, client: Any, wait_ms: float) -> bool:
        key, ttl, renew = self._key(), self._ttl(), self._is_renewed()
        if not wait_ms:
            return self._keep(await self._call(client.acquire, key, ttl, wait=0, renew=renew))
        try:
            hold = await client.acquire(key, ttl, wait=min(wait_ms, PATIENCE_MS), renew=renew)
            if hold is None and wait_ms > PATIENCE_MS:
                hold = await client.acquire(key, ttl, wait=wait_ms - PATIENCE_MS, renew=renew)
        except NoQuorum as error:
            raise self._failure(error) from error
        return self._keep(hold)

    async def _poll(self, token: bytes, sleep: float, wait_s: float) -> bool:
        """Acquire the lock by `do_acquire`, as the original does."""
        time = asyncio.get_running_loop().time
        end = time() + wait_s
        while not await self.do_acquire(token):
            if not wait_s or time() + sleep > end:
                return False
            await asyncio.sleep(sleep)
        self._keep_token(token)
        return True

    async def do_acquire(self, token: Any) -> bool:
        """Try once to acquire the lock with this token.

        As it may sign another caller's lock, too, this is the original's way: a single command of
        the redis-py client, and no deletion if that fails. The key ends with its expiry then.
        """
        client = self._fast()
        if not await self.redis.set(self.name, token, nx=True, px=self._expiry_ms(client)):
            return False
        if client is None:
            return True
        hold = await self._call(client.extend_as, self._key(), self._encode(token), self._ttl())
        if self._keep(hold) and self._is_renewed():
            client.start_renewal(hold)
        return hold is not None

    async def locked(self) -> bool:
        """Whether the server has the lock's key, with any token."""
        client = self._fast()
        if client is None:
            return await self.redis.get(self.name) is not None
        return bool(await self._call(client.locked, self._key()))

    async def owned(self) -> bool:
        """Whether the server still has the lock's key with our token."""
        token = secret_of(self._held())
        if token is None:
            return False
        client = self._fast()
        if client is None:
            stored = await self.redis.get(self.name)
            return stored is not None and self._encode(stored) == self._encode(token)
        return bool(await self._call(client.owned_as, self._key(), self._encode(token)))

    async def release(self) -> None:
        """Release the lock; see the sync `Lock.release`."""
        held = self._held()
        if held is None:
            raise self._error("LockError", "cannot release a lock that is not owned here")
        try:
            if getattr(self.do_release, "__func__", None) is _DO_RELEASE:
                await self._release(held)
            else:
                self._stop_renewal(held)
                await self.do_release(secret_of(held))
        except self._errors.LockNotOwnedError:
            self._drop(held)
            raise
        self._drop(held)

    async def do_release(self, expected_token: Any) -> None:
        """Release the lock that this token signs, or raise `LockNotOwnedError`."""
        held = self._held()
        await self._release(held if secret_of(held) == expected_token else expected_token)

    async def _release(self, held: Any) -> None:
        if self._is_live(held):
            released = await held.release()
        elif native.is_local(held) and native.is_released(held):
            released = True  # by an earlier call, which was interrupted
        else:
            self._stop_renewal(held)
            client, token = self._fast(), secret_of(held)
            if client is None:
                released = await self._script("lua_release", token)
            else:
                # No retry: the deletion is resent anyway, and a second one would not find the key.
                released = await self._call(
                    client.release_as, self._key(), self._encode(token), tries=1
                )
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
        held, ms = self._held(), self._extension_ms(additional_time)
        if replace_ttl and self._extends_natively(held, ms):
            extended = await self._call(held.extend, span(ms))
        elif ms <= 0 and self._fast() and (replace_ttl or await self.redis.pttl(self.name) <= -ms):
            extended = await self.owned()  # the script of redis-py before 8.2 would delete the key
        else:  # only the server knows how much time is left to add to
            extended = await self._script(
                "lua_extend", secret_of(held), ms, "1" if replace_ttl else "0"
            )
        if not extended:
            raise self._not_owned("extend")
        return True

    def reacquire(self) -> Awaitable[Literal[True]]:
        """Let the lock last for its timeout from now on. Raises as `extend` does."""
        self._extendable("reacquire")
        return self.do_reacquire()

    async def do_reacquire(self) -> Literal[True]:
        """Renew the lock that is held, or raise `LockNotOwnedError`."""
        held, ms = self._held(), self._extension_ms(self.timeout or 0)
        if self._extends_natively(held, ms):
            extended = await self._call(held.extend, span(ms))
        else:
            extended = await self._script("lua_reacquire", secret_of(held), ms)
        if not extended:
            raise self._not_owned("reacquire")
        return True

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
