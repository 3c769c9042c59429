"""Drop-in for redis-py's `Lock`: its names, units, results and errors over `redlock_fast.Redlock`.

    from redlock_fast.compat.redis_lock import Lock  # was: from redis.lock import Lock

    with Lock(client, "invoice:17", timeout=10):  # seconds
        ...
    with client.lock("invoice:17", timeout=10, lock_class=Lock):  # the same
        ...

Same keys and values on the server, so both may run side by side. Clients are those of redis-py and
valkey-py; their errors are raised. What differs on purpose (docs/guides/migrating.md):

- A lock without a timeout is renewed while it is held, and ends 10 seconds after its process died.
- A caller that waits gets the lock as soon as it is released, not at its next poll.
- An exception of a with-block's body comes out, though the lock was lost meanwhile.
"""

from __future__ import annotations

import threading
import time as mod_time  # the original's name for it, which tests replace
from collections.abc import Callable
from functools import cache
from typing import Any, Literal, Self

import redis.lock

from redlock_fast.compat._shared import native
from redlock_fast.compat._shared.fast import Fast
from redlock_fast.compat._shared.redis_lock_base import (
    PATIENCE_MS,
    BaseLock,
    Held,
    has_moved,
    scripts_of,
    secret_of,
)
from redlock_fast.compat._shared.values import not_awaitable, span
from redlock_fast.errors import NoQuorum

__all__ = ["Lock"]


@cache
def _held_per(local: type) -> type:
    """A `Held` of which each thread, or each greenlet, sees its own."""
    return type("HeldByThread", (Held, local), {})


class Lock(BaseLock, redis.lock.Lock):
    """A lock on one server, by a client of redis-py or valkey-py.

    The constructor does no I/O. With a plain client, locks of one connection pool share a native
    connection. With any other client, or an assigned script, commands go through the client as the
    original's do, and nothing is renewed; see `compat.path_of`. A subclass may override
    `do_acquire` (then called every `sleep` seconds), `do_release`, `do_extend` and `do_reacquire`.

    Args:
        redis: the client; its address, db, credentials and TLS settings are used. It may be
            a client of a Cluster, or one from `Sentinel.master_for`.
        name: name of the lock, and its Redis key.
        timeout: the lock ends after so many seconds (int or float). None or 0: it is held until it
            is released, or dropped by the program; if the process dies, it ends after
            `default_timeout` seconds.
        sleep: pause in seconds between two tries through the user's client. On the fast path a
            waiter is notified of the release instead.
        blocking: False: `acquire` tries once.
        blocking_timeout: `acquire` waits for so many seconds at most. None: for ever.
        thread_local: False: any thread may release and extend what another one has acquired.
        raise_on_release_error: False: leaving a with-block whose lock was lost logs a warning.

    Attributes:
        local: has `token`, the value that signs the lock that is held (bytes), or None. It may be
            set to the token of a lock that another process has acquired, to release that.
        default_timeout: see `timeout` (class attribute, not in the original).

    Raises:
        redlock_fast.ConfigurationError: `redis` is not a client.
    """

    _native_type = Fast
    _plain_scripts = (None, None, None, *scripts_of(redis.lock.Lock)[3:])

    def _new_local(self) -> Any:
        # Looked up now, because gevent may have replaced it since this module was imported.
        return _held_per(threading.local)()

    def __enter__(self) -> Self:
        """Acquire the lock. Raises `LockError` if that took too long."""
        if not self.acquire():
            raise self._error("LockError", "the lock was not acquired in time")
        return self

    def __exit__(self, kind: object, exc: BaseException | None, traceback: object) -> None:
        """Release the lock. `LockError`: it was not ours any more, and the body raised nothing."""
        try:
            self.release()
        except self._errors.LockError as error:
            self._left_unowned(error, exc)

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: str | bytes | None = None,
    ) -> bool:
        """Acquire the lock.

        Args:
            sleep, blocking, blocking_timeout: in place of what the constructor was given.
            token: the value to sign it with; None: a random one.

        Returns:
            Whether it was acquired.

        Raises:
            redis.exceptions.RedisError: the server fails, or does not answer.
            TypeError, ValueError: an argument or the timeout, before anything was sent.
        """
        wait_ms = self._wait_ms(blocking, blocking_timeout)
        if token is None and getattr(self.do_acquire, "__func__", None) is _DO_ACQUIRE:
            client = self._fast()
            if client is not None:
                return self._acquire(client, wait_ms)
        pause = self.sleep if sleep is None else sleep
        return self._poll(self._token(token), pause, wait_ms / 1000)

    def _acquire(self, client: Any, wait_ms: float) -> bool:
        key, ttl, renew = self._key(), self._ttl(), self._is_renewed()
        if not wait_ms:
            return self._keep(self._call(client.acquire, key, ttl, wait=0, renew=renew))
        try:
            hold = client.acquire(key, ttl, wait=min(wait_ms, PATIENCE_MS), renew=renew)
            if hold is None and wait_ms > PATIENCE_MS:
                hold = client.acquire(key, ttl, wait=wait_ms - PATIENCE_MS, renew=renew)
        except NoQuorum as error:
            raise self._failure(error) from error
        return self._keep(hold)

    def _poll(self, token: bytes, sleep: float, wait_s: float) -> bool:
        """Acquire the lock by `do_acquire`, as the original does."""
        end = mod_time.monotonic() + wait_s
        while not self.do_acquire(token):
            if not wait_s or mod_time.monotonic() + sleep > end:
                return False
            mod_time.sleep(sleep)
        self._keep_token(token)
        return True

    def do_acquire(self, token: Any) -> bool:
        """Try once to acquire the lock with this token.

        As it may sign another caller's lock, too, this is the original's way: a single command of
        the redis-py client, and no deletion if that fails. The key ends with its expiry then.
        """
        client = self._fast()
        if not not_awaitable(self.redis.set(self.name, token, nx=True, px=self._expiry_ms(client))):
            return False
        if client is None:
            return True
        hold = self._call(client.extend_as, self._key(), self._encode(token), self._ttl())
        if self._keep(hold) and self._is_renewed():
            client.start_renewal(hold)
        return hold is not None

    def locked(self) -> bool:
        """Whether the server has the lock's key, with any token."""
        client = self._fast()
        if client is None:
            return self.redis.get(self.name) is not None
        return bool(self._call(client.locked, self._key()))

    def owned(self) -> bool:
        """Whether the server still has the lock's key with our token."""
        token = secret_of(self._held())
        if token is None:
            return False
        client = self._fast()
        if client is None:
            stored = self.redis.get(self.name)
            return stored is not None and self._encode(stored) == self._encode(token)
        return bool(self._call(client.owned_as, self._key(), self._encode(token)))

    def release(self) -> None:
        """Release the lock.

        Raises:
            redis.exceptions.LockNotOwnedError: it has expired, or was released by another client.
                (With a client of valkey-py, all errors come from `valkey.exceptions`.)
            redis.exceptions.LockError: this thread has not acquired it.
        """
        held = self._held()
        if held is None:
            raise self._error("LockError", "cannot release a lock that this thread does not own")
        try:
            if getattr(self.do_release, "__func__", None) is _DO_RELEASE:
                self._release(held)
            else:
                self._stop_renewal(held)
                self.do_release(secret_of(held))
        except self._errors.LockNotOwnedError:
            self._drop(held)
            raise
        self._drop(held)

    def do_release(self, expected_token: Any) -> None:
        """Release the lock that this token signs, or raise `LockNotOwnedError`."""
        held = self._held()
        self._release(held if secret_of(held) == expected_token else expected_token)

    def _release(self, held: Any) -> None:
        if self._is_live(held):
            released = held.release()
        elif native.is_local(held) and native.is_released(held):
            released = True  # by an earlier call, which was interrupted
        else:
            self._stop_renewal(held)
            client, token = self._fast(), secret_of(held)
            if client is None:
                released = self._script("lua_release", token)
            else:
                # No retry: the deletion is resent anyway, and a second one would not find the key.
                released = self._call(client.release_as, self._key(), self._encode(token), tries=1)
        if not released:
            raise self._not_owned("release")

    def extend(self, additional_time: float, replace_ttl: bool = False) -> Literal[True]:
        """Let the lock last longer.

        Args:
            additional_time: so many seconds longer; if nothing would be left, it changes nothing.
            replace_ttl: True: so many seconds from now.

        Raises:
            redis.exceptions.LockNotOwnedError: it has expired, or was released by another client.
            redis.exceptions.LockError: this thread has not acquired it, or it has no timeout.
        """
        self._extendable("extend")
        return self.do_extend(additional_time, replace_ttl)

    def do_extend(self, additional_time: float, replace_ttl: bool) -> Literal[True]:
        """Extend the lock that is held, or raise `LockNotOwnedError`."""
        held, ms = self._held(), self._extension_ms(additional_time)
        if replace_ttl and self._extends_natively(held, ms):
            extended = self._call(held.extend, span(ms))
        elif ms <= 0 and self._fast() and (replace_ttl or self.redis.pttl(self.name) <= -ms):
            extended = self.owned()  # the script of redis-py before 8.2 would delete the key
        else:  # only the server knows how much time is left to add to
            extended = self._script("lua_extend", secret_of(held), ms, "1" if replace_ttl else "0")
        if not extended:
            raise self._not_owned("extend")
        return True

    def reacquire(self) -> Literal[True]:
        """Let the lock last for its timeout from now on. Raises what `extend` does."""
        self._extendable("reacquire")
        return self.do_reacquire()

    def do_reacquire(self) -> Literal[True]:
        """Renew the lock that is held, or raise `LockNotOwnedError`."""
        held, ms = self._held(), self._extension_ms(self.timeout or 0)
        if self._extends_natively(held, ms):
            extended = self._call(held.extend, span(ms))
        else:
            extended = self._script("lua_reacquire", secret_of(held), ms)
        if not extended:
            raise self._not_owned("reacquire")
        return True

    def _call(self, verb: Callable[..., Any], *args: Any, tries: int = 2, **keywords: Any) -> Any:
        """Call the native client. Raises what redis-py would for a server that does not answer.

        If the lock has moved to another master, the second try finds it there.
        """
        while True:
            tries -= 1
            try:
                return verb(*args, **keywords)
            except NoQuorum as error:
                if not tries or not has_moved(error):
                    raise self._failure(error) from error


_DO_ACQUIRE = Lock.do_acquire
_DO_RELEASE = Lock.do_release
