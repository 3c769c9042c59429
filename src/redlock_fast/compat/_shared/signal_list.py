"""Waits on python-redis-lock's signal list, to follow a release without waiting for the next poll.

The list only shortens the pause between two attempts. Where it cannot be used, the caller sleeps
instead, and its next attempt reports any failure of the server.
"""

from __future__ import annotations

import sys
import time
from dataclasses import dataclass, field
from inspect import Parameter, signature
from typing import Any, Final
from weakref import WeakKeyDictionary

from redlock_fast.compat._shared.redis_errors import is_server_error

__all__ = ["wait"]

# Each blocked waiter occupies a connection of the user's pool, and one of the server's. So only one
# connection in this many may be blocked, and no more than this many.
_SHARE: Final = 10
# A server ends a BLPOP only at a tick of its timer, which has 10 a second by default.
_TICK_S: Final = 0.1
_REPLY_LIMIT_S: Final = 1
# How long a pool's waiters sleep instead after a failure, such as a refusal by an ACL or a proxy.
_RETRY_AFTER_S: Final = 60


@dataclass
class _Waiters:
    """The waiters of one connection pool."""

    # `get_connection` needs a command's name in valkey-py, and warns about it from redis-py 5.3 on.
    arguments: tuple[str, ...]
    blocked: set[object] = field(default_factory=set)
    retry_at: float = 0


_by_pool: WeakKeyDictionary[Any, _Waiters] = WeakKeyDictionary()


def wait(client: Any, signal: str | bytes, end: float, pause: float) -> None:
    """Return after about `pause` seconds, or sooner if the list `signal` gets an element.

    Args:
        client: the user's plain client.
        end: when the caller's timeout ends, by `time.monotonic`.
    """
    began = time.monotonic()
    pool = getattr(client, "connection_pool", None)  # a Cluster's client has none
    if pool is None or began + pause + _TICK_S > end or not _block(pool, signal, pause):
        time.sleep(max(0, began + pause - time.monotonic()))


def _block(pool: Any, signal: str | bytes, pause: float) -> bool:
    """Wait on the list if the pool can spare a connection. Return whether the server replied."""
    waiters = _by_pool.get(pool) or _by_pool.setdefault(pool, _waiters_of(pool))
    caller = object()
    try:
        waiters.blocked.add(caller)
        is_spare = len(waiters.blocked) <= min(pool.max_connections // _SHARE, _SHARE)
        if not is_spare or time.monotonic() < waiters.retry_at:
            return False
        # A little less than the pause, or an idle server would end it one tick later.
        if _pop(pool, pool.get_connection(*waiters.arguments), signal, round(pause * 0.9, 3)):
            return True
    except Exception as error:
        if not is_server_error(error):
            raise
    finally:
        waiters.blocked.discard(caller)
    waiters.retry_at = time.monotonic() + _RETRY_AFTER_S
    return False


def _waiters_of(pool: Any) -> _Waiters:
    name = signature(pool.get_connection).parameters.get("command_name")
    return _Waiters(("BLPOP",) if name and name.default is Parameter.empty else ())


def _pop(pool: Any, connection: Any, signal: str | bytes, seconds: float) -> bool:
    """Send BLPOP, and give the connection back to its pool. Return whether the server replied.

    `client.blpop` would be subject to `socket_timeout`, and be retried with the client's backoff.
    """
    has_replied = False
    try:
        connection.send_command("BLPOP", signal, seconds)
        if _is_readable(connection):
            connection.read_response()
            has_replied = True
    finally:
        if not has_replied:
            connection.disconnect()  # or the connection's next user would get this reply
        pool.release(connection)
    return has_replied


def _is_readable(connection: Any) -> bool:
    """Wait for a reply. Let through the `TimeoutError` with which a signal handler ends a job.

    redis-py mistakes that exception for one of its socket. It wraps it, or in old versions returns.
    """
    began, handled = time.monotonic(), sys.exception()
    try:
        if connection.can_read(_REPLY_LIMIT_S):
            return True
    except Exception as error:
        inner = error.__context__
        if isinstance(inner, TimeoutError) and inner.errno is None and inner is not handled:
            raise inner from None
        raise
    if time.monotonic() - began < _REPLY_LIMIT_S / 2:
        raise TimeoutError("a signal handler has interrupted the wait for the lock")
    return False
