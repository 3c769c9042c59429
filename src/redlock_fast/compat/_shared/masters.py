"""Makes redis-py clients from the forms in which users name servers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from redlock_fast.compat._shared.plain import is_client

__all__ = ["servers"]


def servers(masters: Sequence[Any], asyncio: bool = False) -> tuple[str, list[Any], list[Any]]:
    """redis-py clients for all masters, the caller's among them; and those that were made here.

    Before them what is wrong, as text, or "".

    Args:
        masters: URLs, dicts of redis-py's keywords (and perhaps a `url`), or clients.
        asyncio: make asyncio clients.
    """
    import redis.asyncio

    kind: Any = redis.asyncio.Redis if asyncio else redis.Redis
    clients: list[Any] = []
    made: list[Any] = []
    for master in masters:
        if not isinstance(master, (str, Mapping)) and not is_client(master):
            why = f"expected a URL, a dict or a client, not {type(master).__name__}"
            return f"masters[{len(clients)}]: {why}", clients, made
        try:
            if isinstance(master, str):
                clients.append(kind.from_url(master))
            elif isinstance(master, Mapping) and "url" in master:
                clients.append(kind.from_url(**master))
            elif isinstance(master, Mapping):
                clients.append(kind(**master))
            else:
                clients.append(master)
                continue
            made.append(clients[-1])
        except Exception as error:  # noqa: BLE001 - whatever redis-py raises
            # No text of redis-py's, which may hold a piece of a URL.
            why = f"masters[{len(clients)}]: redis-py refuses it ({type(error).__name__})"
            return why, clients, made
    return "", clients, made
