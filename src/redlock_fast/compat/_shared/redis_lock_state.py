"""Reads the settings of a drop-in for redis-py's `Lock`, and records what it holds. No I/O.

Every acquire and release passes these functions, so they are compiled. The lock classes are not,
because programs subclass, patch and copy them.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any, TypeAlias

from redlock_fast._api.arguments import Milliseconds
from redlock_fast.compat._shared import kept, native
from redlock_fast.compat._shared.by_thread import HeldByThread
from redlock_fast.compat._shared.fast import AsyncFast, Fast
from redlock_fast.compat._shared.logins import options_of
from redlock_fast.compat._shared.paths import NotPlain, log_path
from redlock_fast.compat._shared.pools import shared
from redlock_fast.compat._shared.taken import is_live
from redlock_fast.compat._shared.timeouts import timeouts_of
from redlock_fast.compat._shared.values import ms_of, span
from redlock_fast.errors import ConfigurationError

BaseLock: TypeAlias = Any  # that of `redis_lock_base`, which imports this module

# The longest of a waiter's first, random pauses. Later ones grow to a `sleep` that is above this,
# as the original's default is.
_RETRY_DELAY_MS = 99
_SCRIPTS = ("lua_release", "lua_extend", "lua_reacquire")


def _make_native(clients: list[Any], kind: Callable[..., Fast | AsyncFast]) -> Fast | AsyncFast:
    """For `shared`."""
    timeouts = timeouts_of(clients, least_connect_ms=1)
    try:
        return kind(options_of(clients), retry_delay=_RETRY_DELAY_MS, master_timeout=timeouts)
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


def held_token(held: Any) -> Any:
    """The token of what is held."""
    return native.token(held) if native.is_lock(held) else held


def sources_of(lock: Any) -> tuple[str, str, str]:
    """The texts of a lock's scripts."""
    return lock.LUA_RELEASE_SCRIPT, lock.LUA_EXTEND_SCRIPT, lock.LUA_REACQUIRE_SCRIPT


def route_of(lock: BaseLock) -> Any:
    """As `DropIn._route`."""
    return why_custom(lock) or shared((lock.redis,), _make_native, (lock._native_type,))


def fast_of(lock: BaseLock) -> Any:
    """As `DropIn._fast`."""
    route = route_of(lock)
    if type(route) is str:
        log_path(route)
        return None
    return route


def why_custom(lock: BaseLock) -> str:
    """What the program has changed on this lock that the fast path would ignore, or ""."""
    kind = type(lock)
    if (
        kind.lua_release is not None
        or kind.lua_extend is not None
        or kind.lua_reacquire is not None
        or sources_of(lock) != lock._plain_sources
        or (lock._has_own_script and not vars(lock).keys().isdisjoint(_SCRIPTS))
    ):
        return "a script of the lock is assigned or overridden"
    if not lock.timeout and lock.default_timeout is None:
        return "the lock has no timeout, and default_timeout is None"
    return "" if lock.local is lock._own_local else "the lock's `local` is replaced"


def key_of(lock: BaseLock) -> bytes:
    """The name, encoded."""
    name = lock.name
    return name.encode() if type(name) is str else bytes(lock._encode(name))


def ttl_of(lock: BaseLock) -> Milliseconds:
    """What the key's expiry is set to."""
    seconds = lock.timeout or lock.default_timeout
    return seconds * 1000 if type(seconds) is int else span(ms_of("timeout", seconds))


def is_renewed(lock: BaseLock) -> bool:
    """Is it renewed while it is held?"""
    return not lock.timeout or lock._renews_despite_timeout


def wait_ms_of(lock: BaseLock, blocking: bool | None, blocking_timeout: float | None) -> float:
    """How long an `acquire` may wait; 0: one try."""
    if not (lock.blocking if blocking is None else blocking):
        return 0
    limit = lock.blocking_timeout if blocking_timeout is None else blocking_timeout
    if limit is None or limit == inf:
        return inf
    return max(ms_of("blocking_timeout", limit), 0)


def keep(lock: BaseLock, hold: Any) -> bool:
    """A native lock was granted, or None: what `acquire` returns."""
    if hold is not None:
        local = lock.local
        if type(local) is HeldByThread:
            _by_thread(local).keep(hold)
        else:
            local.keep(hold)
        lock._acquired_as = lock.name
        if not lock.timeout:
            kept.keep(hold)
    return hold is not None


def held_of(lock: BaseLock) -> Any:
    """The caller's native lock, or only a token, or None."""
    local = lock.local
    if local is not lock._own_local:
        return getattr(local, "token", None)
    return _by_thread(local).get() if type(local) is HeldByThread else local.held


def drop(lock: BaseLock, held: Any) -> None:
    """Forget what was released or lost."""
    local = lock.local
    if local is not lock._own_local:
        if local.token == held:
            local.token = None
    elif type(local) is HeldByThread:
        _by_thread(local).drop(held)
    else:
        local.drop(held)


def _by_thread(local: Any) -> HeldByThread:
    return local  # type: ignore[no-any-return] # its methods are then called in C


def can_act(lock: BaseLock, held: object) -> bool:
    """Whether this is a valid native lock that can act for this object."""
    return is_live(held) and is_unchanged(lock)


def can_release(lock: BaseLock, held: object) -> bool:
    """As `can_act`, where only the script that releases matters."""
    if lock._has_own_script:
        return can_act(lock, held)
    return (
        is_live(held)
        and lock._acquired_as is lock.name
        and type(lock).lua_release is None
        and lock._plain_sources[0] == lock.LUA_RELEASE_SCRIPT
    )


def is_unchanged(lock: BaseLock) -> bool:
    """Whether nothing was changed since the acquire that a native lock would ignore."""
    return lock._acquired_as is lock.name and not why_custom(lock)
