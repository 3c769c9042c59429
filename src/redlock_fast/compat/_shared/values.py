"""Names and durations as other packages take them, in the forms of the native client."""

from __future__ import annotations

from datetime import timedelta
from types import CoroutineType
from typing import Any

from redlock_fast._api.arguments import Milliseconds

__all__ = ["ms_of", "name_of", "not_awaitable", "span"]


def span(ms: int) -> Milliseconds:
    """A ttl for the native client, which takes a short one for seconds unless it has a unit."""
    return timedelta(milliseconds=ms) if 0 < ms < 1000 else ms


def ms_of(name: str, seconds: Any) -> int:
    """Seconds in whole milliseconds, rounded down.

    Raises:
        TypeError, ValueError: no finite number. The message has the name of the argument.
    """
    if isinstance(seconds, bool) or not hasattr(seconds, "__float__"):
        raise TypeError(f"{name}: expected seconds, not {type(seconds).__name__}")
    try:
        return int(seconds * 1000)
    except (OverflowError, ValueError):
        raise ValueError(f"{name}: expected a finite number of seconds") from None


def name_of(resource: Any) -> str | bytes:
    """A resource as redis-py encodes it: a number is its decimal text."""
    if isinstance(resource, (int, float)) and not isinstance(resource, bool):
        return repr(resource) if isinstance(resource, float) else str(int(resource))
    return resource  # type: ignore[no-any-return]


def not_awaitable(reply: Any) -> Any:
    """A client's reply. Raises TypeError for a coroutine, which would count as a granted lock."""
    if type(reply) is CoroutineType:
        reply.close()
        raise TypeError("this lock needs a sync client, not an asyncio client")
    return reply
