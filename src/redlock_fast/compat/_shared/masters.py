"""Masters as users of redis-py name them, and the native clients that lock there.

Locks on the same redis-py clients share one native client. It takes their addresses and
credentials, has connections of its own, and disconnects when the program drops one of them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any
from weakref import ref

import redlock_fast
from redlock_fast.compat._shared.exits import settle_at_exit

__all__ = ["native_client", "servers", "shared"]

# By weak references to the redis-py clients, and by what makes native ones, with its settings.
_clients: dict[tuple[Any, ...], Any] = {}


def shared(masters: Any, make: Callable[..., Any], **settings: Any) -> Any:
    """The native client for these masters, once for all locks on them.

    Args:
        masters: redis-py clients, as a tuple or a frozenset.
        make: makes a native client of a list of them, and of the settings.
    """
    key = type(masters)(map(ref, masters)), make, *settings.items()
    known = _clients.get(key)
    if known is None:
        made = make(list(masters), **settings)
        watched = type(masters)([ref(master, _forget) for master in masters])
        known = _clients.setdefault(
            (watched, *key[1:]), made
        )  # another thread may have been faster
    return known


def _forget(dead: Any) -> None:
    """One of the caller's clients is gone, and so are all locks on it: disconnect."""
    for key in [key for key in list(_clients) if dead in key[0]]:
        client = _clients.pop(key, None)
        if client is not None:
            client.close()


def native_client(masters: Sequence[Any], **settings: Any) -> redlock_fast.Redlock:
    """A native client for threads, whose user need not close it."""
    client = redlock_fast.Redlock(masters, **settings)
    settle_at_exit(client)
    return client


def servers(masters: Sequence[Any]) -> tuple[str, list[Any], list[Any]]:
    """redis-py clients for all masters, the caller's among them; and those that were made here.

    Before them what is wrong, as text, or "".

    Args:
        masters: URLs, dicts of redis-py's keywords (and perhaps a `url`), or clients.
    """
    import redis

    clients: list[Any] = []
    made: list[Any] = []
    for master in masters:
        try:
            if isinstance(master, str):
                clients.append(redis.Redis.from_url(master))
            elif isinstance(master, Mapping) and "url" in master:
                clients.append(redis.Redis.from_url(**master))
            elif isinstance(master, Mapping):
                clients.append(redis.Redis(**master))
            else:
                clients.append(master)
                continue
            made.append(clients[-1])
        except Exception as error:  # noqa: BLE001 - whatever redis-py raises
            # No text of redis-py's, which may hold a piece of a URL.
            why = f"masters[{len(clients)}]: redis-py refuses it ({type(error).__name__})"
            return why, clients, made
    return "", clients, made
