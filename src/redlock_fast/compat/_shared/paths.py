"""Reports which path a drop-in's commands take."""

from __future__ import annotations

import logging
from functools import lru_cache
from typing import Any, NamedTuple

__all__ = ["LockPath", "log_path", "path_of"]

log = logging.getLogger("redlock_fast")


class LockPath(NamedTuple):
    """How a drop-in's commands reach the servers.

    Attributes:
        fast: True: on this library's own connections. False: through the user's client.
        reason: why the fast path is not taken; empty if it is.
    """

    fast: bool
    reason: str


def path_of(lock: Any) -> LockPath:
    """Which path a drop-in's lock or lock manager would take now, and why. No I/O.

    Raises:
        TypeError: the object is not a drop-in's.
    """
    if not hasattr(type(lock), "_why_not_fast"):
        kind = f"{type(lock).__module__}.{type(lock).__qualname__}"
        raise TypeError(f"expected a lock or lock manager of a drop-in, not {kind}")
    reason = lock._why_not_fast()
    return LockPath(not reason, reason)


@lru_cache(1024)
def log_path(reason: str) -> None:
    """Log a path the first time that it is taken for this reason; "" is the fast path."""
    if reason:
        log.info("drop-in locks go through the application's own client: %s", reason)
    else:
        log.info("drop-in locks take the fast path: their clients are plain")
