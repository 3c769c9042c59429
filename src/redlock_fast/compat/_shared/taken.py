"""Which native lock a lock object stands for, where threads or tasks share it."""

from __future__ import annotations

from typing import Any
from weakref import WeakSet, ref

from redlock_fast._api.lock import BaseLock
from redlock_fast.compat._shared import native

__all__ = ["Taken", "is_live", "token_of"]


def is_live(held: Any, margin_ms: float = 0) -> bool:
    """Whether this is a native lock with more than so much validity left.

    Anything else is extended and released by its token: past our own deadline, only the servers
    know whether other code has extended the key.
    """
    return isinstance(held, BaseLock) and held.remaining() > margin_ms


def token_of(held: Any) -> bytes | None:
    """The token of what `Taken.by` has returned. None also for a lock of the parent process."""
    if held is None or (native.is_lock(held) and not native.is_local(held)):
        return None
    token = getattr(held, "token", held)
    return token if isinstance(token, bytes) else str(token).encode()


class Taken:
    """What one lock object has acquired, and for whom.

    One thread or task may acquire a lock, and another one release it. But if one has lost it, and
    another one has acquired it since, the first must not release it now, though it is the same
    object.

    Attributes:
        last: what was acquired last: a native lock or a `Grant`; its token after the release.
    """

    def __init__(self) -> None:
        self.last: Any = None
        self._taker: Any = None  # who acquired it: a weak reference
        self._losers: WeakSet[Any] | None = None

    def take(self, hold: Any, caller: Any) -> None:
        """This thread or task has acquired this native lock."""
        last = self.last
        if hasattr(last, "held") and (last.held or last.lost):
            taker = self._taker()
            if taker is not None and taker is not caller:
                self._losers = self._losers or WeakSet()
                self._losers.add(taker)
        if self._losers:
            self._losers.discard(caller)
        self.last = hold
        self._taker = ref(caller)

    def replace(self, hold: Any, new: Any) -> None:
        """Replace a lock, unless another one was acquired meanwhile.

        A released lock is replaced by its token, so that it does not keep its client connected.
        """
        if self.last is hold:
            self.last = new

    def by(self, caller: Any) -> Any:
        """The native lock that this thread or task may extend and release, or None."""
        return None if self._losers and caller in self._losers else self.last
