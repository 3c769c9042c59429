"""What the drop-ins for redis-py's `Lock`, sync and asyncio, have in common.

Settings, what is held, the choice of the path, and errors. The operations that do I/O are in
`redis_lock_steps`.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable
from operator import attrgetter
from types import ModuleType
from typing import Any, TypeGuard
from weakref import ref

from redlock_fast._api.arguments import Milliseconds
from redlock_fast._protocol import rules
from redlock_fast.compat._shared import kept, native
from redlock_fast.compat._shared.commands import run_script, set_if_free
from redlock_fast.compat._shared.fast import AsyncFast, Fast
from redlock_fast.compat._shared.paths import DropIn, NotPlain
from redlock_fast.compat._shared.plain import is_client
from redlock_fast.compat._shared.pools import shared
from redlock_fast.compat._shared.redis_errors import exceptions_of, redis_error
from redlock_fast.compat._shared.scripts import LazyScript
from redlock_fast.compat._shared.steps import Steps
from redlock_fast.compat._shared.taken import is_live
from redlock_fast.compat._shared.timeouts import timeouts_of
from redlock_fast.compat._shared.values import ms_of, span
from redlock_fast.errors import ConfigurationError, NoQuorum

__all__ = ["BaseLock", "Held", "HeldBy", "held_token", "sources_of"]

# The original's default for `sleep`: upper bound of the pause between two questions.
_RETRY_DELAY_MS = 100

log = logging.getLogger("redlock_fast")


_SCRIPTS = ("lua_release", "lua_extend", "lua_reacquire")
_scripts_of = attrgetter(*_SCRIPTS)
_SOURCES = {name: f"{name.upper()}_SCRIPT" for name in _SCRIPTS}
sources_of = attrgetter(*_SOURCES.values())


def _make_native(clients: list[Any], kind: Callable[..., Fast | AsyncFast]) -> Fast | AsyncFast:
    """For `shared`."""
    timeouts = timeouts_of(clients, least_connect_ms=1)
    try:
        return kind(clients, retry_delay=_RETRY_DELAY_MS, master_timeout=timeouts)
    except ConfigurationError as error:
        raise NotPlain(str(error).removeprefix("masters[0]: ")) from None


class Held:
    """What a lock object holds.

    Attributes:
        held: the native lock; or only a token, which came from elsewhere; or None.
    """

    held: Any = None

    def keep(self, held: Any) -> None:
        """This was acquired."""
        self.held = held

    def drop(self, held: Any) -> None:
        """This is not held any more; another one may be, meanwhile."""
        if self.held is held:
            self.held = None

    @property
    def token(self) -> Any:
        """The value that signs the lock (bytes), or None."""
        return held_token(self.held)

    @token.setter
    def token(self, value: Any) -> None:
        if held_token(self.held) != value:
            self.held = value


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


def held_token(held: Any) -> Any:
    """The token of what is held."""
    return native.token(held) if native.is_lock(held) else held


class BaseLock(DropIn):
    """A lock object of redis-py without its verbs. Arguments: see `redis_lock.Lock`."""

    default_timeout: float = 10
    """Seconds after which a lock without a timeout ends if its process has died."""

    lua_release: Any = LazyScript(lambda lock: lock.redis.register_script(lock.LUA_RELEASE_SCRIPT))
    lua_extend: Any = LazyScript(lambda lock: lock.redis.register_script(lock.LUA_EXTEND_SCRIPT))
    lua_reacquire: Any = LazyScript(
        lambda lock: lock.redis.register_script(lock.LUA_REACQUIRE_SCRIPT)
    )

    _has_own_script = False  # see `LazyScript`
    _set_directly: object = None  # the last token that the direct path has set
    _interrupted: object = None  # the native lock whose release was interrupted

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

    def _why_custom(self) -> str:
        """What the program has changed on this lock that the fast path would ignore, or ""."""
        if (
            _scripts_of(type(self)) != (None, None, None)
            or sources_of(self) != self._plain_sources
            or (self._has_own_script and not vars(self).keys().isdisjoint(_SCRIPTS))
        ):
            return "a script of the lock is assigned or overridden"
        return "" if self.local is self._own_local else "the lock's `local` is replaced"

    def _route(self) -> Fast | AsyncFast | str:
        return self._why_custom() or shared((self.redis,), _make_native, (self._native_type,))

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

    def _key(self) -> bytes:
        name = self.name
        return name.encode() if type(name) is str else bytes(self._encode(name))

    def _encode(self, value: Any) -> Any:
        return value if isinstance(value, bytes) else self.redis.get_encoder().encode(value)

    def _ttl(self) -> Milliseconds:
        """What the key's expiry is set to."""
        seconds = self.timeout or self.default_timeout
        return seconds * 1000 if type(seconds) is int else span(ms_of("timeout", seconds))

    def _expiry_ms(self, client: native.Client | None) -> int | None:
        """The PX of a SET by the user's client. Without a native one, nothing would renew it."""
        if client is not None:
            return native.ttl_ms(client, self._ttl())
        if not (seconds := self.timeout):
            return None
        return seconds * 1000 if type(seconds) is int else ms_of("timeout", seconds)

    def _extension_ms(self, seconds: float) -> int:
        ms = ms_of("additional_time", seconds)
        if ms > rules.MAX_MS:
            raise ValueError("additional_time: expected at most 2**42 ms")
        return ms

    def _is_renewed(self) -> bool:
        """Is it renewed while it is held?"""
        return not self.timeout

    def _wait_ms(self, blocking: bool | None, blocking_timeout: float | None) -> float:
        """How long an `acquire` may wait; 0: one try."""
        if not (self.blocking if blocking is None else blocking):
            return 0
        limit = self.blocking_timeout if blocking_timeout is None else blocking_timeout
        if limit is None or limit == math.inf:
            return math.inf
        return max(ms_of("blocking_timeout", limit), 0)

    def _token(self, token: Any) -> Any:
        return os.urandom(16).hex().encode() if token is None else self._encode(token)

    # -- what is held ----------------------------------------------------------------------------

    def _keep(self, hold: Any) -> bool:
        """A native lock was granted, or None: what `acquire` returns."""
        if hold is not None:
            self.local.keep(hold)
            self._acquired_as = self.name
            if not self.timeout:
                kept.keep(hold)
        return hold is not None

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

    def _held(self) -> Any:
        """The caller's native lock, or only a token, or None."""
        local = self.local
        return local.held if local is self._own_local else getattr(local, "token", None)

    def _drop(self, held: Any) -> None:
        """Forget what was released or lost."""
        kept.forget(held)
        self._interrupted = None
        if self.local is self._own_local:
            self.local.drop(held)
        elif self.local.token == held:
            self.local.token = None

    def _stop_renewal(self, held: object) -> None:
        if native.is_local(held):
            kept.forget(held)
            native.client_of(held).stop_renewal(held)

    def _is_live(self, held: object) -> TypeGuard[native.Lock]:
        """Whether this is a valid native lock, and nothing was changed that it would ignore."""
        return is_live(held) and self._acquired_as is self.name and not self._why_custom()

    def _extendable(self, what: str) -> None:
        """Raises LockError if it is not."""
        held = self._held()
        if held is None:
            raise self._error("LockError", f"cannot {what} a lock that is not held here")
        if self.timeout is None or (not self.timeout and native.is_lock(held)):
            raise self._error("LockError", f"cannot {what} a lock without a timeout")

    def _left_unowned(self, error: Exception, exc: BaseException | None) -> None:
        """A with-block whose lock was lost has ended; `exc` is the body's exception."""
        if exc is not None:
            native.add_note(exc, error)
        elif self.raise_on_release_error:
            raise error
        else:
            log.warning("at the end of a with-block: %s", str(error))

    # -- errors ----------------------------------------------------------------------------------

    @property
    def _errors(self) -> ModuleType:
        return exceptions_of(self.redis)

    def _error(self, kind: str, message: str) -> Exception:
        error: Exception = getattr(self._errors, kind)(message)
        error.lock_name = self.name  # type: ignore[attr-defined]
        return error

    def _not_owned(self, what: str) -> Exception:
        return self._error("LockNotOwnedError", f"cannot {what} a lock that is no longer owned")

    def _run_steps(self, operation: Steps[Any]) -> object:
        """Run an operation, or return the awaitable that does."""
        raise NotImplementedError

    def _pause(self, seconds: float) -> object:
        """Sleep, or return the awaitable that does."""
        raise NotImplementedError

    def _failure(self, failure: NoQuorum) -> Exception:
        """What redis-py would have raised for a server that does not answer."""
        return redis_error(failure, self._errors)
