"""Drop-in for python-redis-lock 4.0.1: its names, units, results and errors.

    from redlock_fast.compat.python_redis_lock import Lock  # was: from redis_lock import Lock

    with Lock(client, "invoice:17", expire=60):  # seconds
        ...

Same keys on the server, `lock:<name>`, and its waiting callers are told of each release by the list
`lock-signal:<name>`: so both may run side by side. The errors are the original's own classes where
it is installed. Locks are those of `redlock_fast.compat.redis_lock`, under these names. What
differs on purpose (docs/migrating.md):

- A lock without `expire` is renewed while it is held, and ends 10 seconds after its process died.
- `id` is a fresh one each time that the lock is acquired, unless it was chosen or asked for before.
- An exception of a with-block's body comes out, though the lock was lost meanwhile.
"""

from __future__ import annotations

from base64 import b64encode
from contextlib import suppress
from importlib.util import find_spec
from threading import current_thread
from typing import TYPE_CHECKING, Any, Self

from redis import StrictRedis

import redlock_fast
from redlock_fast._platform.system import draw_tokens
from redlock_fast._protocol.scripts import CHANNEL
from redlock_fast.compat import redis_lock
from redlock_fast.compat._shared import native
from redlock_fast.compat._shared.redis_lock_base import HeldBy
from redlock_fast.compat._shared.values import ms_of

if TYPE_CHECKING or find_spec("redis_lock") is None:
    from redlock_fast.compat.python_redis_lock_errors import (
        AlreadyAcquired,
        AlreadyStarted,
        InvalidTimeout,
        NotAcquired,
        NotExpirable,
        TimeoutNotUsable,
        TimeoutTooLarge,
    )
else:
    from redis_lock import (
        AlreadyAcquired,
        AlreadyStarted,
        InvalidTimeout,
        NotAcquired,
        NotExpirable,
        TimeoutNotUsable,
        TimeoutTooLarge,
    )

__all__ = [
    "AlreadyAcquired",
    "AlreadyStarted",
    "InvalidTimeout",
    "Lock",
    "NotAcquired",
    "NotExpirable",
    "TimeoutNotUsable",
    "TimeoutTooLarge",
    "reset_all",
]

_PREFIX = "lock:"
# How long the original leaves the signal of `reset_all` to its waiting callers.
_SIGNAL_MS = 1000


class _HeldByThread(HeldBy):
    """The last one, since any thread may release what another one has acquired."""

    def _caller(self) -> Any:
        return current_thread()


class _Lock(redis_lock.Lock):
    """The lock as redis-py has it, but for who may release it, and which ones are renewed."""

    _local_type = _HeldByThread
    auto_renewal = False

    def _is_renewed(self) -> bool:
        return self.auto_renewal or super()._is_renewed()


class Lock:
    """A lock on one server, by a client of redis-py.

    The constructor does no I/O.

    Args:
        redis_client: the client; its address, db, credentials and TLS settings are used.
        name: name of the lock; its Redis key is `lock:<name>`.
        expire: the lock ends after so many seconds (int or float). None or 0: it is held until it
            is released, or dropped by the program; if the process dies, it ends after 10 seconds.
        id: the value to sign the lock with. A lock object with the same `id` may release and extend
            it, in any process. None: a random one.
        auto_renewal: renew it while it is held; `expire` is how long it outlasts its process.
        strict: refuse clients that are no `redis.StrictRedis`, as those of valkey-py.
        signal_expire: for so many ms, waiting callers of the original can learn of a release. 0:
            they are not told, which saves a round trip.
        blocking: False: entering a with-block does not wait.

    Raises:
        redlock_fast.ConfigurationError: the client is none that locks can be taken with.
        TypeError, ValueError: an argument.
    """

    def __init__(
        self,
        redis_client: Any,
        name: str,
        expire: float | None = None,
        id: str | bytes | None = None,  # noqa: A002 - the original's name
        auto_renewal: bool = False,
        strict: bool = True,
        signal_expire: int = 1000,
        blocking: bool = True,
    ) -> None:
        if strict and not isinstance(redis_client, StrictRedis):
            raise ValueError("strict: expected a redis.StrictRedis; strict=False takes others, too")
        if auto_renewal and expire is None:
            raise ValueError("auto_renewal: needs `expire`")
        if expire is not None and ms_of("expire", expire) < 0:
            raise ValueError("expire: expected no negative number")
        self.blocking = blocking
        self._id = None if id is None else _text(id)
        self._signal_expire = signal_expire
        self._key = _PREFIX + name
        self._lock = _Lock(redis_client, self._key, expire)
        self._lock.auto_renewal = auto_renewal

    @property
    def id(self) -> str:
        """The value that signs the lock; `Lock(client, name, id=...)` elsewhere can release it.

        If the lock is not held, it is what the next acquires will sign it with.
        """
        if self._id is None:
            token = self._lock.local.token
            if token is not None:
                return str(token, "ascii")
            self._id = str(draw_tokens(1)[0], "ascii")
        return self._id

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        """Acquire the lock.

        Args:
            blocking: False: try once.
            timeout: wait for so many seconds at most. None: for ever.

        Returns:
            Whether it was acquired.

        Raises:
            AlreadyAcquired: this object holds it.
            InvalidTimeout, TimeoutNotUsable, TimeoutTooLarge: the timeout is below 0; is given
                though `blocking` is False; is above `expire`, and there is no `auto_renewal`.
            redis.exceptions.RedisError: the server fails, or does not answer.
            RuntimeError: it would wait for ever for a lock that this very thread holds.
        """
        if timeout is not None:
            if not blocking:
                raise TimeoutNotUsable("timeout: of no use with blocking=False")
            if ms_of("timeout", timeout) < 0:
                raise InvalidTimeout("timeout: expected no negative number")
            if not self._lock._is_renewed() and timeout > (self._lock.timeout or 0):
                raise TimeoutTooLarge("timeout: expected no more than `expire`")
        lock = self._named()
        if lock.owned():
            raise AlreadyAcquired("this object holds the lock already")
        return lock.acquire(blocking=blocking, blocking_timeout=timeout, token=self._id)

    def extend(self, expire: float | None = None) -> None:
        """Let the lock last for `expire` seconds from now on; None: for those of the constructor.

        Raises:
            NotAcquired: it is not held, or not any more.
            NotExpirable: it is held without an expiry, and renewed.
            TypeError: neither this call nor the constructor was given an `expire`.
        """
        lock = self._named()
        seconds = expire or lock.timeout
        if not seconds:
            raise TypeError("expire: needed, as the lock was made without")
        if ms_of("expire", seconds) < 0:
            raise ValueError("expire: expected no negative number")
        if lock.local.held is None:
            raise NotAcquired("cannot extend a lock that is not held here")
        if not lock.timeout and isinstance(lock.local.held, redlock_fast.Lock):
            raise NotExpirable("cannot extend a lock without an expiry")
        try:
            lock.do_extend(seconds, replace_ttl=True)
        except lock._server.exceptions.LockError as error:
            raise NotAcquired(str(error)) from None

    def release(self) -> None:
        """Release the lock. NotAcquired: it is not held, or not any more."""
        lock = self._named()
        held = lock.local.held
        try:
            lock.release()
        except lock._server.exceptions.LockError as error:
            raise NotAcquired(str(error)) from None
        if self._signal_expire and _is_free(held):
            errors = lock._server.exceptions
            # The lock was ours until now, whatever becomes of the signal.
            with suppress(errors.ConnectionError, errors.TimeoutError, errors.ResponseError):
                _signal(lock.redis, self._key, self._signal_expire)

    def __enter__(self) -> Self:
        """Acquire the lock. NotAcquired: it is taken, and `blocking` is False."""
        if not self.acquire(self.blocking):
            raise NotAcquired("the lock is taken")
        return self

    def __exit__(self, kind: object, exc: BaseException | None, traceback: object) -> None:
        """Release the lock. NotAcquired: it was lost, and the body raised nothing."""
        try:
            self.release()
        except NotAcquired as error:
            self._lock._left_unowned(error, exc)

    def locked(self) -> bool:
        """Whether the server has the lock's key, with any id."""
        return self._lock.locked()

    def get_owner_id(self) -> str | None:
        """The `id` that the lock is signed with on the server; None: it is free."""
        value = self._lock.redis.get(self._key)
        return value.decode("ascii", "replace") if isinstance(value, bytes) else value

    def reset(self) -> None:
        """Delete the lock, also if another client holds it."""
        _reset(self._lock.redis, self._key, self._signal_expire)

    def _named(self) -> _Lock:
        """The lock; it is held here, too, if it is signed with the `id` that was chosen."""
        if self._id is not None and self._lock.local.held is None:
            self._lock.local.token = self._id.encode()
        return self._lock


def reset_all(redis_client: Any) -> None:
    """Delete all locks of this kind on a server, also those that other clients hold."""
    for key in redis_client.scan_iter(f"{_PREFIX}*"):
        _reset(redis_client, key, _SIGNAL_MS)


def _reset(client: Any, key: str | bytes, signal_ms: int) -> None:
    client.delete(key)
    client.publish(_bytes(key) + CHANNEL, b"")  # for waiting callers of ours
    _signal(client, key, signal_ms)


def _signal(client: Any, key: str | bytes, ms: int) -> None:
    """Wake a waiting caller of the original, which sits in BLPOP; if there is none, it expires."""
    signal = b"lock-signal:" + _bytes(key).removeprefix(_PREFIX.encode())
    with client.pipeline() as pipe:
        pipe.delete(signal)
        pipe.rpush(signal, 1)
        pipe.pexpire(signal, ms)
        pipe.execute()


def _is_free(held: Any) -> bool:
    """Does the server know that this is released? Else another thread here has it by now, or the
    server does not answer.
    """
    if not isinstance(held, redlock_fast.Lock):
        return True
    return native.is_deleted(held)


def _bytes(key: str | bytes) -> bytes:
    return key.encode() if isinstance(key, str) else key


def _text(token: Any) -> str:
    """An id as the original has it."""
    if isinstance(token, str):
        return token
    if not isinstance(token, bytes):
        raise TypeError(f"id: expected str or bytes, not {type(token).__name__}")
    return token.decode() if token.isascii() else b64encode(token).decode()
