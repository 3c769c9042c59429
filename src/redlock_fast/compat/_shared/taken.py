"""Which native lock a lock object stands for, where threads or tasks share it."""

from __future__ import annotations

from typing import Any
from weakref import WeakSet, ref

__all__ = ["Taken"]


class Taken:
    """What one lock object has acquired, and for whom.

    One thread or task may acquire a lock, and another one release it. But if one has lost it, and
    another one has acquired it since, the first must not release it now, though it is the same
    object.

    Attributes:
        last: the native lock that was acquired last, or None.
    """

    __slots__ = ("_losers", "_taker", "last")

    def __init__(self) -> None:
        self.last: Any = None
        self._taker: Any = None  # who acquired it: a weak reference
        self._losers: WeakSet[Any] | None = None

    def take(self, hold: Any, caller: Any) -> None:
        """This thread or task has acquired this native lock."""
        last = self.last
        if last is not None and (last.held or last.lost):
            taker = self._taker()
            if taker is not None and taker is not caller:
                self._losers = self._losers or WeakSet()
                self._losers.add(taker)
        if self._losers:
            self._losers.discard(caller)
        self.last = hold
        self._taker = ref(caller)

    def by(self, caller: Any) -> Any:
        """The native lock that this thread or task may extend and release, or None."""
        return None if self._losers and caller in self._losers else self.last
