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

# A blocked waiter occupies a connection of the user's pool, and one of the server's. A pool below
# redis-py 8's default size was limited on purpose, and the program may need all of it.
_SMALLEST_POOL: Final = 100
_MOST_BLOCKED: Final = 10
# A server ends a BLPOP only at a tick of its timer, which by default has 10 a second.
_REPLY_LIMIT_S: Final = 0.5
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
    has_room = pool is not None and pool.max_connections >= _SMALLEST_POOL
    if not (has_room and began + _REPLY_LIMIT_S < end and _block(pool, signal, pause)):
        time.sleep(max(0, began + pause - time.monotonic()))


def _block(pool: Any, signal: str | bytes, pause: float) -> bool:
    """Wait on the list, unless too many callers do. Return whether the server has replied."""
    waiters = _by_pool.get(pool) or _by_pool.setdefault(pool, _waiters_of(pool))
    caller = object()
    try:
        waiters.blocked.add(caller)
        if len(waiters.blocked) > _MOST_BLOCKED or time.monotonic() < waiters.retry_at:
            return False
        # A little less than the pause, or an idle server would end it one tick later.
        if _pop(pool, pool.get_connection(*waiters.arguments), signal, round(pause * 0.9, 3)):
            return True
    except Exception as error:
        # redis-py raises these two if another thread closes the pool meanwhile.
        if not is_server_error(error) and type(error) not in (AttributeError, ValueError):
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
    """Wait for a reply. Let through the errors with which signal handlers usually end a job.

    redis-py mistakes those for errors of its socket. It wraps them, or in old versions returns.
    """
    began, handled = time.monotonic(), sys.exception()
    try:
        if connection.can_read(_REPLY_LIMIT_S):
            return True
    except Exception as error:
        inner = error.__context__
        if isinstance(inner, (InterruptedError, TimeoutError)) and inner is not handled:
            raise inner from None
        raise
    if time.monotonic() - began < _REPLY_LIMIT_S / 2:
        raise TimeoutError("the wait for the lock was interrupted")
    return False
