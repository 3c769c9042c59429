"""What the drop-ins' two paths have in common: the backend's methods, and the locks they return."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Protocol, TypeAlias, TypeVar

from redlock_fast._api.arguments import Milliseconds
from redlock_fast._api.lock import BaseLock
from redlock_fast._platform.clock import now_ns
from redlock_fast._protocol.rules import NS_PER_MS

Name: TypeAlias = str | bytes
Token: TypeAlias = str | bytes
_Lock_co = TypeVar("_Lock_co", covariant=True)
_Bool_co = TypeVar("_Bool_co", covariant=True)


class Grant:
    """A lock that `Direct` has acquired, with the attributes of a native lock that need no I/O."""

    def __init__(self, resource: Name, token: Token, ttl: Milliseconds, deadline_ns: int) -> None:
        self.resource = resource
        self.token = token
        self.ttl = ttl
        self.deadline_ns = deadline_ns
        self.validity = self.remaining()
        self.released = False
        self.renewal: asyncio.Task[None] | None = None

    def remaining(self) -> float:
        """The validity that is left, in ms."""
        return max(self.deadline_ns - now_ns(), 0) / NS_PER_MS

    @property
    def held(self) -> bool:
        """Whether any validity is left."""
        return self.remaining() > 0

    @property
    def lost(self) -> bool:
        """Whether it has ended without a release."""
        return not self.held and not self.released


Granted: TypeAlias = BaseLock | Grant


class Backend(Protocol[_Lock_co, _Bool_co]):
    """The native client (`fast`), or Redlock over the user's clients (`direct`).

    The methods raise `NoQuorum` if too many servers fail.
    """

    def acquire(self, name: Name, ttl: Milliseconds, /, *, wait: float | None = None) -> _Lock_co:
        """The lock, or None if it is held. `wait`, in ms, overrides the number of retries."""

    def extend_as(self, name: Name, token: bytes, ttl: Milliseconds, /) -> _Lock_co:
        """Set the ttl of the lock that has this token. Returns that lock, or None."""

    def owned_as(self, name: Name, token: bytes, /) -> _Bool_co:
        """Whether a quorum has the key with this token."""

    def locked(self, name: Name, /) -> _Bool_co:
        """Whether a quorum has the key, with any token."""


SyncBackend: TypeAlias = Backend[Granted | None, bool]
AsyncBackend: TypeAlias = Backend[Awaitable[Granted | None], Awaitable[bool]]
