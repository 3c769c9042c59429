"""Reports which path a drop-in's commands take."""

from __future__ import annotations

import logging
from functools import lru_cache
from typing import Any, NamedTuple

__all__ = ["TRACED", "DropIn", "LockPath", "NotPlain", "log_path", "path_of"]

# The one reason that `compat.bypass_tracers` removes.
TRACED = "execute_command is patched by Sentry, OpenTelemetry or ddtrace"

log = logging.getLogger("redlock_fast")


class LockPath(NamedTuple):
    """How a drop-in's commands reach the servers.

    Attributes:
        fast: True: on this library's own connections. False: through the user's client.
        reason: why the fast path is not taken; empty if it is.
    """

    fast: bool
    reason: str


class NotPlain(Exception):
    """No native client can be made that behaves as the user's. The text is the reason."""


class DropIn:
    """A lock or lock manager that chooses between the two paths."""

    __slots__ = ()

    def _route(self) -> object:
        """The native client for the current servers and settings; or why there is none, as text."""
        raise NotImplementedError

    def _fast(self) -> Any:
        """The native client; None, with the reason logged, if commands go through the user's."""
        route = self._route()
        if isinstance(route, str):
            log_path(route)
            return None
        return route


def path_of(lock: object) -> LockPath:
    """Which path a drop-in's lock or lock manager would take now, and why. No I/O.

    Raises:
        TypeError: the object is not a drop-in's.
    """
    if not isinstance(lock, DropIn):
        kind = f"{type(lock).__module__}.{type(lock).__qualname__}"
        raise TypeError(f"expected a lock or lock manager of a drop-in, not {kind}")
    route = lock._route()
    return LockPath(False, route) if isinstance(route, str) else LockPath(True, "")


@lru_cache(1024)
def log_path(reason: str) -> None:
    """Log a path the first time that it is taken for this reason; "" is the fast path."""
    if reason == TRACED:
        log.warning(
            "drop-in locks do not take the fast path, because %s. To keep it, without Redis spans "
            "for lock commands, set redlock_fast.compat.bypass_tracers = True",
            reason,
        )
    elif reason:
        log.info("drop-in locks go through the application's own client: %s", reason)
    else:
        log.info("drop-in locks take the fast path: their clients are plain")
