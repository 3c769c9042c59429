# Compiled by Cython, with the C types of keep_alive.pxd.
"""Keeps references to locks without a timeout, so that garbage collection does not end renewal.

In the original packages, such a key stays until it is released. A with-block's lock is not kept: if
a generator is abandoned inside the block, its release may fail, and the lock must still expire.
"""

from __future__ import annotations

from typing import Any

from redlock_fast._api.lock import BaseLock
from redlock_fast.asyncio import Lock, Redlock

_kept: dict[BaseLock, bool] = {}  # the values are `was_permanent`


def keep(held: object, was_permanent: bool) -> None:
    """Keep a fast lock alive until `forget` is called or it is lost. Ignore other values.

    Args:
        was_permanent: the original package gives this key no ttl, so it would outlast the process.
    """
    if isinstance(held, BaseLock) and held._is_open():
        lock = held
        # Use the group's callback, because `start_renewal` may replace `lock._on_lost`.
        lock._on_group_lost = _on_lost
        _kept[lock] = was_permanent


def forget(held: object) -> None:
    """Drop the reference with which `keep` protects a lock from garbage collection."""
    if isinstance(held, BaseLock):
        lock = held
        lock._on_group_lost = None
        if _kept:  # None at shutdown
            _kept.pop(lock, None)


def permanent_locks() -> list[BaseLock]:
    """Return the kept locks whose keys would have no ttl with the original package."""
    return [lock for lock, was_permanent in _kept.copy().items() if was_permanent]


def _on_lost(lock: BaseLock, reason: str) -> None:
    _kept.pop(lock, None)


class AsyncLock(Lock):
    """An asyncio lock that is forgotten as soon as it is lost: its loop may never run again."""

    def _report_lost(self, reason: str) -> None:
        forget(self)
        super()._report_lost(reason)


def keep_async_driver(client: Redlock, driver: Any) -> None:
    """Override an asyncio client's `_keep_driver`, so that its locks are `AsyncLock` objects."""
    Redlock._keep_driver(client, driver)
    client._lock_type = AsyncLock
