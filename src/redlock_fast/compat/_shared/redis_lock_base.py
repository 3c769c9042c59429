"""What the drop-ins for redis-py's `Lock`, sync and asyncio, have in common.

Settings in seconds, tokens as bytes, the original's errors, and a native client for each connection
pool, or for each name in a Cluster. The facades (`redis_lock`, `redis_lock_asyncio`) add the verbs.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from functools import lru_cache
from importlib import import_module
from types import ModuleType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, ref

from redlock_fast._api.arguments import Milliseconds
from redlock_fast._config.masters import MasterOptions
from redlock_fast._platform.system import draw_tokens
from redlock_fast._protocol import rules
from redlock_fast._protocol.rules import NS_PER_MS
from redlock_fast.compat._shared import native
from redlock_fast.compat._shared.moving import login_of, node_of, sentinels_master
from redlock_fast.compat._shared.redis_errors import redis_error
from redlock_fast.compat._shared.values import ms_of, span
from redlock_fast.errors import ConfigurationError, NoQuorum

__all__ = ["PATIENCE_MS", "BaseLock", "Held", "HeldBy", "Servers", "has_moved", "secret_of"]

# A caller that may wait learns so soon that the server does not answer, and waits for a lock that
# is taken after that.
PATIENCE_MS = 5_000
# How long to wait for a server's answer where the redis-py client sets no limit, and at most.
_ANSWER_S = 5.0
# The original's default for `sleep`: upper bound of the pause between two questions.
_RETRY_DELAY_MS = 100
# In a Cluster each name has a native client of its own, since its slot may move. So many are kept.
_MOST_NAMES = 64
# What a server says that does not have the lock any more; the next connection leads elsewhere.
_MOVED = frozenset(("MOVED", "READONLY"))

log = logging.getLogger("redlock_fast")


class Server(NamedTuple):
    """What locks need of a redis-py client.

    Attributes:
        client: the native client that goes to the same server.
        encode: makes bytes of names and tokens as the redis-py client does.
        exceptions: `redis.exceptions`, or `valkey.exceptions`.
    """

    client: Any
    encode: Callable[[Any], bytes]
    exceptions: ModuleType


class Servers:
    """A native client for each connection pool, made when it is needed; it ends with the pool.

    In a Cluster: for each name.

    Args:
        kind: the native client's class.
    """

    def __init__(self, kind: Callable[..., Any]) -> None:
        self._kind = kind
        self._by_pool: WeakKeyDictionary[Any, Server] = WeakKeyDictionary()
        self._by_cluster: WeakKeyDictionary[Any, Callable[[bytes], Server]] = WeakKeyDictionary()

    def of(self, redis: Any, name: Any = "") -> Server:
        """The server that has a key, for a redis-py client.

        Raises:
            ConfigurationError: that is none, or no client that locks can be taken with.
        """
        if hasattr(redis, "get_node_from_key"):
            of_name = self._by_cluster.get(redis)
            if of_name is None:
                of_name = self._by_cluster.setdefault(redis, self._of_cluster(redis))
            return of_name(redis.get_encoder().encode(name))
        pool = getattr(redis, "connection_pool", None)
        if pool is None:
            raise ConfigurationError(
                f"expected a client of redis-py or valkey-py, not {type(redis).__name__}"
            )
        found = self._by_pool.get(pool)
        if found is None:
            # Two threads may do this at once: one of the clients is dropped, and never connected.
            master = sentinels_master(pool) if hasattr(pool, "get_master_address") else redis
            timeouts = _timeouts(pool.connection_kwargs)
            made = self._make(redis, master, timeouts, pool.get_encoder())
            found = self._by_pool.setdefault(pool, made)
        return found

    def _of_cluster(self, redis: Any) -> Callable[[bytes], Server]:
        """What returns the server of a name; it does not keep the Cluster's client."""
        login, encoder = login_of(redis), redis.get_encoder()
        timeouts = _timeouts(redis.get_connection_kwargs())
        cluster = ref(redis)

        @lru_cache(_MOST_NAMES)
        def of_name(name: bytes) -> Server:
            redis = cluster()
            return self._make(redis, node_of(redis, login, name), timeouts, encoder)

        return of_name

    def _make(self, redis: Any, master: Any, timeouts: dict[str, int], encoder: Any) -> Server:
        client = self._kind([master], retry_delay=_RETRY_DELAY_MS, **timeouts)
        if isinstance(master, MasterOptions):
            locate: Any = master.locate
            locate.native = ref(client)
        library = next(
            root
            for root in (base.__module__.partition(".")[0] for base in type(redis).__mro__)
            if root in ("redis", "valkey")
        )
        return Server(client, encoder.encode, import_module(f"{library}.exceptions"))


def _timeouts(keywords: Mapping[str, Any]) -> dict[str, int]:
    """Those of the native client, from what redis-py makes connections with."""
    answer_s = min(keywords.get("socket_timeout") or _ANSWER_S, _ANSWER_S)
    connect_s = min(keywords.get("socket_connect_timeout") or answer_s, _ANSWER_S)
    return {
        "master_timeout": max(int(answer_s * 1000), 1),
        "connect_timeout": max(int(connect_s * 1000), 1),
    }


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
        held = self.held
        return native.reveal(held) if native.is_lock(held) else held

    @token.setter
    def token(self, value: Any) -> None:
        if secret_of(self.held) != value:
            self.held = value


class HeldBy:
    """Each caller sees the lock that it has acquired, if any; else the last one."""

    def __init__(self) -> None:
        self._last = Held()
        self._by_caller: WeakKeyDictionary[Any, Held] = WeakKeyDictionary()

    def _caller(self) -> Any:
        """The thread, or the task, that calls; or None."""
        raise NotImplementedError

    def _mine(self) -> Held:
        caller = self._caller()
        mine = None if caller is None else self._by_caller.get(caller)
        return self._last if mine is None or mine.held is None else mine

    def keep(self, held: Any) -> None:
        """The caller has acquired this."""
        mine = self._last = Held()
        mine.held = held
        caller = self._caller()
        if caller is not None:
            self._by_caller[caller] = mine

    def drop(self, held: Any) -> None:
        """As `Held` has it."""
        self._mine().drop(held)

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


def secret_of(held: Any) -> Any:
    """The token of what is held, not to be told to the program."""
    return native.secret(held) if native.is_lock(held) else held


class BaseLock:
    """A lock object of redis-py without its verbs. Arguments: see `redis_lock.Lock`."""

    default_timeout: float = 10
    """Seconds after which a lock without a timeout ends if its process has died."""

    # The facade's own.
    _servers: Servers
    _local_type: type[Any]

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
        self._server = self._servers.of(redis, name)
        self.redis = redis
        self.name = name
        self.timeout = timeout
        self.sleep = sleep
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self.thread_local = bool(thread_local)
        self.raise_on_release_error = raise_on_release_error
        self.local = self._local_type() if self.thread_local else Held()

    # -- arguments -------------------------------------------------------------------------------

    def _key(self) -> bytes:
        return bytes(self._server.encode(self.name))

    def _ttl(self) -> Milliseconds:
        """What the key's expiry is set to."""
        return span(ms_of("timeout", self.timeout or self.default_timeout))

    def _ttl_ms(self) -> int:
        """The same in milliseconds, checked."""
        return native.ttl_ms(self._server.client, self._ttl())

    def _extended_ms(self, additional_time: float, left_ms: int) -> int:
        """The ttl after an extension, where `left_ms` of it are left."""
        return ms_of("additional_time", additional_time) + left_ms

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

    def _token(self, token: Any) -> bytes:
        return draw_tokens(1)[0] if token is None else bytes(self._server.encode(token))

    # -- what is held ----------------------------------------------------------------------------

    def _keep(self, hold: Any) -> bool:
        """A native lock was granted, or None: what `acquire` returns."""
        if hold is not None:
            self.local.keep(hold)
        return hold is not None

    def _native(self, held: Any) -> Any:
        """What is held, if it is a native lock of this process; else None: it goes by its token."""
        return held if native.is_local(held) else None

    def _extendable(self, what: str) -> None:
        """Raises LockError if it is not."""
        if self.local.held is None:
            raise self._error("LockError", f"cannot {what} a lock that is not held here")
        if not self.timeout:
            raise self._error("LockError", f"cannot {what} a lock without a timeout")

    def _left_ms(self, hold: Any) -> int:
        """How long the key still lasts on the server."""
        factor = native.settings(self._server.client).drift_factor
        drift_ns = rules.drift_ns(rules.ns_of(hold.ttl), factor)
        return int(hold.remaining() + drift_ns / NS_PER_MS)

    def _left_unowned(self, error: Exception, exc: BaseException | None) -> None:
        """A with-block whose lock was lost has ended; `exc` is the body's exception."""
        if exc is not None:
            exc.add_note(f"{type(error).__name__}: {error}")
        elif self.raise_on_release_error:
            raise error
        else:
            log.warning("at the end of a with-block: %s", error)

    # -- errors ----------------------------------------------------------------------------------

    def _error(self, kind: str, message: str) -> Exception:
        error: Exception = getattr(self._server.exceptions, kind)(message)
        error.lock_name = self.name  # type: ignore[attr-defined]
        return error

    def _not_owned(self, what: str) -> Exception:
        return self._error("LockNotOwnedError", f"cannot {what} a lock that is no longer owned")

    def _failure(self, failure: NoQuorum) -> Exception:
        """What redis-py would have raised for a server that does not answer."""
        return redis_error(failure, self._server.exceptions)


def has_moved(failure: NoQuorum) -> bool:
    """Has another server the lock now?"""
    return any(report.outcome in _MOVED for report in failure.reports)
