"""Masters that may move: those that redis-py's Sentinel and Cluster clients find.

Given such a client, sync or asyncio, of redis-py or valkey-py, returns `MasterOptions` for a native
one. That asks it where the master is by then, each time before it connects: so it goes to the new
master after a fail-over, or when a Cluster's slot has moved, with all the locks that it holds.

For locks on one server only: Redlock needs masters that know nothing of each other.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from weakref import ref

from redlock_fast._config.clients import keywords_of_connections
from redlock_fast._config.keywords import HONOURED
from redlock_fast._config.masters import MasterOptions, parse_masters
from redlock_fast.compat._shared import native

__all__ = ["Locate", "login_of", "node_of", "sentinels_master"]

# How long an asyncio client may take to say where the master is.
_LIMIT_S = 10.0


class Locate:
    """Asks a client of another library where a master is; called in a thread of its own.

    Args:
        owner: the client, or its pool; it is not kept.
        find: given the owner, and a function that returns what a call of it gives in the end.

    Attributes:
        native: a reference to the native client that wants to know.
    """

    native: Callable[[], Any]

    def __init__(self, owner: Any, find: Callable[[Any, Callable[[Any], Any]], Any]) -> None:
        self._owner = ref(owner)
        self._find = find

    def __call__(self) -> tuple[str, int]:
        """Host and port. Raises what the other library does."""
        found: tuple[str, int] = self._find(self._owner(), self._wait)
        return found

    def _wait(self, answer: Any) -> Any:
        if not inspect.iscoroutine(answer):
            return answer
        try:
            future = asyncio.run_coroutine_threadsafe(answer, native.loop_of(self.native()))
        except RuntimeError:  # the loop was closed
            answer.close()
            raise
        return future.result(_LIMIT_S)


def sentinels_master(pool: Any) -> MasterOptions:
    """The master of a pool that asks Sentinel."""
    return replace(
        _login(pool.connection_class, pool.connection_kwargs),
        address=f"{pool.service_name} (Sentinel)",
        locate=Locate(pool, lambda pool, wait: wait(pool.get_master_address())),
    )


def login_of(cluster: Any) -> MasterOptions:
    """How to log in to any node of a Cluster."""
    keywords = cluster.get_connection_kwargs()
    return _login(keywords.get("connection_class", object), keywords)


def node_of(cluster: Any, login: MasterOptions, name: bytes) -> MasterOptions:
    """The node that has this name's slot."""

    def find(cluster: Any, wait: Callable[[Any], Any]) -> tuple[str, int]:
        # Whatever is asked of the master of the slot: the client follows it if it has moved.
        wait(cluster.eval("return 0", 1, name))
        node = cluster.get_node_from_key(name)
        return node.host, node.port

    return replace(login, address="Cluster", locate=Locate(cluster, find))


def _login(kind: type, keywords: Any) -> MasterOptions:
    """What these connections have in common, wherever they go."""
    (options,) = parse_masters([_known(keywords_of_connections(kind, keywords)[0])])
    return replace(options, places=())


def _known(given: dict[str, object]) -> dict[str, object]:
    """Without the host, and without what these clients add for themselves."""
    wanted = HONOURED - {"host", "port"}
    return {name: given[name] for name in given if name in wanted or name.startswith("ssl_")}
