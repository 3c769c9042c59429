"""The locks of a `lock_all()` block. Compiled, so that no signal handler can skip the release."""

# Compiled by Cython, with the C types of group.pxd.

from collections.abc import Mapping
from contextlib import closing
from types import MappingProxyType
from typing import Any, Generic, NoReturn, TypeVar

from redlock_fast._api.arguments import Milliseconds
from redlock_fast._api.lock import BaseLock, OnLost, while_held
from redlock_fast._locking.request import Request
from redlock_fast._platform.frames import call_site
from redlock_fast.errors import ClosedError, LockLost

L = TypeVar("L", bound=BaseLock)


class BaseGroup(Generic[L]):
    """The base class of the sync and asyncio `LockGroup`. It does no I/O and never waits."""

    def __init__(self) -> None:
        raise TypeError("a LockGroup is made by Redlock.lock_all(), not by hand")

    def _set_up(
        self, client: Any, locks: dict[str | bytes, Any], request: Request, on_lost: OnLost | None
    ) -> None:
        self._client = client
        self._named = locks
        self._locks = list(dict.fromkeys(locks.values()))  # "a" and b"a" are the same lock
        self._on_lost = on_lost
        on_loss = self._on_loss
        for lock in self._locks:
            _on_lost_call(lock, on_loss)
            _enter_block(lock, request)

    @property
    def locks(self) -> Mapping[str | bytes, L]:
        """A mapping from each name, as passed to `lock_all()`, to its `Lock`."""
        return MappingProxyType(self._named)

    def remaining(self) -> float:
        """Return the shortest time left of all the locks, in ms, or 0.0 if one is not held."""
        return float(min([lock.remaining() for lock in self._locks]))

    @property
    def held(self) -> bool:
        """Whether you still hold every lock of the group. This asks no server."""
        return all(self._locks)

    def __bool__(self) -> bool:
        return self.held

    @property
    def lost(self) -> bool:
        """Whether any lock of the group is lost. The other locks stay held until the block ends."""
        return any(lock.lost for lock in self._locks)

    def raise_if_lost(self) -> None:
        """Raise `LockLost` if any lock of the group is lost."""
        for lock in self._locks:
            lock.raise_if_lost()

    def detach(self) -> NoReturn:
        """Raise `TypeError`, because a group has no single token. Detach its `locks` instead."""
        raise TypeError("a group of locks cannot be detached: it has no single token")

    def _on_loss(self, lock: BaseLock, reason: str) -> object:
        on_lost, self._on_lost = self._on_lost, None
        return None if on_lost is None else on_lost(self, reason)

    def _check_at_exit(self, exc: BaseException | None) -> None:
        """If any lock was lost, raise `LockLost`, or add a note to the body's exception `exc`."""
        loss = None
        for lock in self._locks:
            try:
                lock._check_at_exit(loss if exc is None else exc)
            except LockLost as error:
                loss = error
            if not lock.lost:
                _on_lost_call(lock, None)  # break the reference cycle between lock and group
        if loss is not None:
            raise loss

    def __repr__(self) -> str:
        return f"<LockGroup of {len(self._locks)}, {self.remaining():.0f} ms left>"


class ThreadGroup(BaseGroup[L]):
    """The methods of the sync `LockGroup` that do I/O or wait."""

    def extend(self, ttl: Milliseconds | None = None) -> bool:
        """Make all the locks expire `ttl` milliseconds from now, and return whether that worked.

        An outage raises `NoQuorum`, as in `Redlock.extend_many`.
        """
        return all(self._client.extend_many(self._locks, ttl))

    def release(self, *, confirm: bool | None = None) -> bool:
        """Release all the locks with `Redlock.release_many`, and return whether all were held."""
        return all(self._client.release_many(self._locks, confirm=confirm))

    def wait_lost(self, timeout: Milliseconds | None = None) -> bool:
        """Wait until any of the locks is lost or released, and return whether one is lost.

        `timeout` is the longest wait, in milliseconds. By default, there is no limit.
        """
        with closing(while_held(self._locks, timeout)) as waits:
            for wait in waits:
                self._client._driver.wait(wait)
        return self.lost

    def __exit__(self, kind: object, exc: BaseException | None, traceback: object) -> None:
        try:
            self.release()
        except ClosedError:
            self._client._release_late(self._locks)
        self._check_at_exit(exc)


def _on_lost_call(lock: BaseLock, callback: OnLost | None) -> None:
    lock._on_group_lost = callback


def _enter_block(lock: BaseLock, request: Request) -> None:
    lock._site = call_site()
    lock._hold.has_block = True
    lock._track_expiry(request.renew, request.max_hold_ns)
