"""Converts other packages' lock names and durations to the native client's types."""

from __future__ import annotations

from datetime import timedelta
from types import CoroutineType
from typing import Any

from redlock_fast._api.arguments import Milliseconds

__all__ = ["ms_of", "name_of", "not_awaitable", "span"]


def span(ms: int) -> Milliseconds:
    """Return `ms` as a native ttl: a timedelta if it is below 1000, to avoid `ShortTTLWarning`."""
    return timedelta(milliseconds=ms) if 0 < ms < 1000 else ms


def ms_of(name: str, seconds: Any) -> int:
    """Convert seconds to whole milliseconds, rounded down.

    Raises:
        TypeError, ValueError: `seconds` is not a finite number. The message includes `name`.
    """
    if isinstance(seconds, bool) or not hasattr(seconds, "__float__"):
        raise TypeError(f"{name}: expected seconds, not {type(seconds).__name__}")
    try:
        return int(seconds * 1000)
    except (OverflowError, ValueError):
        raise ValueError(f"{name}: expected a finite number of seconds") from None


def name_of(resource: Any) -> str | bytes:
    """Convert a numeric resource to its decimal string, as redis-py does. Others are unchanged."""
    if isinstance(resource, (int, float)) and not isinstance(resource, bool):
        return repr(resource) if isinstance(resource, float) else str(int(resource))
    return resource  # type: ignore[no-any-return]


def not_awaitable(reply: Any) -> Any:
    """Return `reply`. Raise TypeError for a coroutine, which would be mistaken for a grant."""
    if type(reply) is CoroutineType:
        reply.close()
        raise TypeError("this lock needs a sync client, not an asyncio client")
    return reply
