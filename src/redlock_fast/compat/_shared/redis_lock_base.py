"""What the drop-ins for redis-py's `Lock`, sync and asyncio, have in common.

Attributes, the direct path's commands, and errors. Their operations are in `redis_lock_steps`, and
what those read and record in `redis_lock_state`.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from types import ModuleType
from typing import Any
from weakref import ref

from redlock_fast._protocol import rules
from redlock_fast.compat._shared import native
from redlock_fast.compat._shared.commands import run_script, set_if_free
from redlock_fast.compat._shared.fast import AsyncFast, Fast
from redlock_fast.compat._shared.paths import DropIn
from redlock_fast.compat._shared.plain import is_client
from redlock_fast.compat._shared.redis_errors import exceptions_of, redis_error
from redlock_fast.compat._shared.redis_lock_state import (
    Held,
    held_of,
    route_of,
    ttl_of,
)
from redlock_fast.compat._shared.scripts import LazyScript
from redlock_fast.compat._shared.values import ms_of
from redlock_fast.errors import ConfigurationError, NoQuorum

__all__ = ["BaseLock", "HeldBy"]

log = logging.getLogger("redlock_fast")


_SOURCES = {
    name: f"{name.upper()}_SCRIPT" for name in ("lua_release", "lua_extend", "lua_reacquire")
}


class HeldBy:
    """Each caller sees the lock that it has acquired, if any; else the last one."""

    def __init__(self) -> None:
        self._last = Held()
        # By a weak reference to the caller. A `WeakKeyDictionary` costs more than a whole acquire.
        self._by_caller: dict[ref[object] | None, Held] = {}

    def _caller(self) -> object:
        """The thread, or the task, that calls; or None."""
        raise NotImplementedError

    def _mine(self) -> Held:
        last = self._last  # first: another thread may acquire after the length is read
        caller = self._caller() if len(self._by_caller) > 1 else None
        mine = None if caller is None else self._by_caller.get(ref(caller))
        return last if mine is None or mine.held is None else mine

    def keep(self, held: Any) -> None:
        """The caller has acquired this."""
        mine, caller, by_caller = Held(), self._caller(), self._by_caller
        mine.held = held
        if by_caller:
            for key, other in by_caller.copy().items():
                if other.held is None or key is None or key() is None:
                    by_caller.pop(key, None)
        by_caller[None if caller is None else ref(caller)] = mine
        self._last = mine

    def drop(self, held: Any) -> None:
        """Forget it for all callers: another one may have acquired it, and need not be the last."""
        self._last.drop(held)
        for each in self._by_caller.copy().values():
            each.drop(held)

    @property
    def held(self) -> Any:
        """As `Held` has it."""
        return self._mine().held

    @property
    def token(self) -> Any:
        """As `Held` has it."""
        return self._mine().token

    @token.setter
    def token(self, value: Any) -> None:
        self._mine().token = value


class BaseLock(DropIn):
    """A lock object of redis-py without its verbs. Arguments: see `redis_lock.Lock`."""

    default_timeout: float | None = 10
    """Seconds after which a lock without a timeout ends if its process has died. None: never."""

    lua_release: Any = LazyScript(lambda lock: lock.redis.register_script(lock.LUA_RELEASE_SCRIPT))
    lua_extend: Any = LazyScript(lambda lock: lock.redis.register_script(lock.LUA_EXTEND_SCRIPT))
    lua_reacquire: Any = LazyScript(
        lambda lock: lock.redis.register_script(lock.LUA_REACQUIRE_SCRIPT)
    )

    _renews_despite_timeout = False  # of python-redis-lock
    _has_own_script = False  # see `LazyScript`
    _set_directly: object = None  # the last token that the direct path has set
    _interrupted: object = None  # the native lock whose release was interrupted, or has raised

    # Set by the sync and the asyncio class.
    _native_type: type[Fast | AsyncFast]
    _new_local: Callable[[], Any]
    _plain_sources: tuple[str, ...]
    do_acquire: Callable[..., object]
    do_release: Callable[..., object]
    owned: Callable[..., object]

    def __init__(
        self,
        redis: Any,
        name: Any,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
        raise_on_release_error: bool = True,
    ) -> None:
        if not is_client(redis):
            raise ConfigurationError(
                f"expected a client of redis-py or valkey-py, not {type(redis).__name__}"
            )
        self.redis = redis
        self.name = name
        self.timeout = timeout
        self.sleep = sleep
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self.thread_local = bool(thread_local)
        self.raise_on_release_error = raise_on_release_error
        self.local: Any = self._new_local() if self.thread_local else Held()
        self._own_local = self.local
        self._acquired_as = name
        self.register_scripts()

    def register_scripts(self) -> None:
        """Called by the constructor, for subclasses. Scripts are registered when they are used."""

    # -- the path --------------------------------------------------------------------------------

    def _route(self) -> Fast | AsyncFast | str:
        return route_of(self)  # type: ignore[no-any-return]

    def _script(self, name: str, *args: Any) -> Any:
        """Run a script through the user's client, with the original's arguments."""
        # On the class, a script is None unless it is overridden; see `LazyScript`.
        if vars(self).get(name, getattr(type(self), name)) is None:
            return run_script(self.redis, getattr(self, _SOURCES[name]), (self.name,), args)
        return getattr(self, name)(keys=[self.name], args=list(args), client=self.redis)

    def _set(self, token: Any, client: native.Client | None = None) -> Any:
        """Try to set the key through the user's client; `client` is as for `_expiry_ms`."""
        return set_if_free(self.redis, self.name, token, self._expiry_ms(client))

    # -- arguments -------------------------------------------------------------------------------

    def _encode(self, value: Any) -> Any:
        return value if isinstance(value, bytes) else self.redis.get_encoder().encode(value)

    def _expiry_ms(self, client: native.Client | None) -> int | None:
        """The PX of a SET by the user's client. Without a native one, nothing would renew it."""
        if client is not None:
            return native.ttl_ms(client, ttl_of(self))
        if not (seconds := self.timeout):
            return None
        return seconds * 1000 if type(seconds) is int else ms_of("timeout", seconds)

    def _extension_ms(self, seconds: float) -> int:
        ms = ms_of("additional_time", seconds)
        if ms > rules.MAX_MS:
            raise ValueError("additional_time: expected at most 2**42 ms")
        return ms

    def _token(self, token: Any) -> Any:
        return os.urandom(16).hex().encode() if token is None else self._encode(token)

    # -- what is held ----------------------------------------------------------------------------

    def _keep_token(self, token: Any) -> None:
        """`do_acquire` has succeeded with this token."""
        if self.local is not self._own_local:
            self.local.token = token
        elif self.local.token != token:
            self.local.keep(token)

    def _keep_direct(self, token: Any) -> bool:
        """The direct path has set a fresh token, which it is to delete too. Returns True."""
        self._set_directly = token
        if self.local is self._own_local:
            self.local.keep(token)
        else:
            self.local.token = token
        return True

    def _extendable(self, what: str) -> None:
        """Raises LockError if it is not."""
        held = held_of(self)
        if held is None:
            raise self._error("LockError", f"cannot {what} a lock that is not held here")
        if self.timeout is None or (not self.timeout and native.is_lock(held)):
            raise self._error("LockError", f"cannot {what} a lock without a timeout")

    def _exit_failed(self, error: Exception, exc: BaseException | None) -> None:
        """The release at the end of a with-block has raised; `exc` is the body's exception."""
        if exc is not None:
            native.add_note(exc, error)
        elif self.raise_on_release_error or not isinstance(error, self._errors.LockError):
            raise error
        else:
            log.warning("at the end of a with-block: %s", str(error))

    # -- errors ----------------------------------------------------------------------------------

    @property
    def _errors(self) -> ModuleType:
        return exceptions_of(self.redis)

    @property
    def _any_error(self) -> type[Exception]:
        """The base class of the client's errors."""
        errors: Any = self._errors
        return getattr(errors, "ValkeyError", None) or errors.RedisError  # type: ignore[no-any-return]

    def _error(self, kind: str, message: str) -> Exception:
        error: Exception = getattr(self._errors, kind)(message)
        error.lock_name = self.name  # type: ignore[attr-defined]
        return error

    def _not_owned(self, what: str) -> Exception:
        return self._error("LockNotOwnedError", f"cannot {what} a lock that is no longer owned")

    def _failure(self, failure: NoQuorum) -> Exception:
        """What redis-py would have raised for a server that does not answer."""
        return redis_error(failure, self._errors)
