"""Drop-in for the locks of pottery 3.0.1: `Redlock`, `AIORedlock`, `synchronize`.

    from redlock_fast.compat.pottery import Redlock  # was: from pottery import Redlock

    with Redlock(key="printer", masters={redis_1, redis_2, redis_3}):
        ...

Same names, seconds, results, errors, and keys on the masters, so both may run side by side. The
errors are pottery's own classes where it is installed. What differs on purpose: docs/migrating.md.

Locks on the same redis-py clients share one native client. It takes their addresses and
credentials, has connections of its own, and disconnects when the program drops one of them.

`strict = True` in this module has `ReleaseUnlockedLock` replace the exception of a with-block whose
lock was lost, as in the original. Else that exception comes out, with a note on the loss.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta
from importlib.util import find_spec
from inspect import iscoroutinefunction
from itertools import pairwise
from numbers import Real
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self, TypeVar
from weakref import ref

import redis
from redis import exceptions

import redlock_fast.asyncio as aio
from redlock_fast._api.arguments import Milliseconds
from redlock_fast._api.decorator import wrapped, wrapped_coroutine
from redlock_fast._protocol import rules
from redlock_fast.compat._shared import native
from redlock_fast.compat._shared.masters import native_client, shared
from redlock_fast.compat._shared.redis_errors import redis_errors
from redlock_fast.compat._shared.taken import Taken
from redlock_fast.errors import NoQuorum, Report

if TYPE_CHECKING or find_spec("pottery") is None:
    from redlock_fast.compat.pottery_errors import (
        ExtendUnlockedLock,
        PrimitiveError,
        QuorumIsImpossible,
        QuorumNotAchieved,
        ReleaseUnlockedLock,
        TooManyExtensions,
    )
else:
    from pottery.exceptions import (
        ExtendUnlockedLock,
        PrimitiveError,
        QuorumIsImpossible,
        QuorumNotAchieved,
        ReleaseUnlockedLock,
        TooManyExtensions,
    )

__all__ = [
    "AIORedlock",
    "ContextTimer",
    "ExtendUnlockedLock",
    "PrimitiveError",
    "QuorumIsImpossible",
    "QuorumNotAchieved",
    "Redlock",
    "ReleaseUnlockedLock",
    "TooManyExtensions",
    "synchronize",
]

F = TypeVar("F", bound=Callable[..., Any])

strict = False
"""Whether a lost lock replaces the exception of its with-block, as in the original."""

log = logging.getLogger("pottery")
log.addHandler(logging.NullHandler())  # as in the original: nothing goes to stderr by itself

# Where errors of masters are to be raised, a waiting call looks for them so often, in seconds.
_LOOK_S = 1.0


class ContextTimer:
    """A stopwatch: started and stopped once, by its methods or by a with-block."""

    __slots__ = ("_started", "_stopped")

    def __init__(self) -> None:
        self._started: float | None = None
        self._stopped: float | None = None

    def start(self) -> None:
        """Begin to measure. RuntimeError: it was started before."""
        if self._started is not None:
            raise RuntimeError("the timer was started before")
        self._started = time.perf_counter()

    def stop(self) -> None:
        """Measure no further. RuntimeError: it does not run."""
        if self._started is None or self._stopped is not None:
            raise RuntimeError("the timer does not run")
        self._stopped = time.perf_counter()

    def elapsed(self) -> int:
        """Whole ms from the start until now, or until it was stopped. RuntimeError: no start."""
        if self._started is None:
            raise RuntimeError("the timer was not started")
        end = time.perf_counter() if self._stopped is None else self._stopped
        return round((end - self._started) * 1000)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exc_info: object) -> Literal[False]:
        self.stop()
        return False


# -- native clients ------------------------------------------------------------------------------


class _LoopClients:
    """A native client for each event loop that is open; one whose loop is over serves the next."""

    def __init__(self, masters: list[Any], **settings: Any) -> None:
        self.masters: list[Any] = [ref(master) for master in masters]
        self.settings = settings
        # The first is made at once, for what is wrong with the masters to be raised.
        self.by_loop: dict[Any, aio.Redlock] = {None: self.make()}

    def make(self) -> aio.Redlock:
        """Another one."""
        return aio.Redlock([master() for master in self.masters], **self.settings)

    def of(self, loop: asyncio.AbstractEventLoop) -> aio.Redlock:
        """The one for this loop."""
        client = self.by_loop.get(loop)
        if client is None:
            over = [each for each in list(self.by_loop) if each is None or each.is_closed()]
            client = self.by_loop.pop(over[0], None) if over else None
            client = client or self.make()
            self.by_loop[loop] = client
        return client

    def close(self) -> None:
        """Disconnect all, from whatever thread."""
        for client in self.by_loop.values():
            native.abandon(client)


_defaults: dict[str, Any] = {}  # by URL


def _default_master() -> Any:
    """The original's: one master for locks that name none."""
    url = os.environ.get("REDIS_URL", "redis://localhost:6379/0")
    if url not in _defaults:
        _defaults[url] = redis.Redis.from_url(url, socket_timeout=1)
    return _defaults[url]


# -- locks ---------------------------------------------------------------------------------------


class _BaseLock:
    """What both locks have in common: settings, what is held, and which errors are raised."""

    __slots__ = (
        "_client",
        "_extension_num",
        "_key",
        "_masters",
        "_seconds",
        "_taken",
        "_ttl",
        "context_manager_blocking",
        "context_manager_timeout",
        "num_extensions",
        "raise_on_redis_errors",
    )

    _KEY_PREFIX: ClassVar[str] = "redlock"
    _AUTO_RELEASE_TIME: ClassVar[float] = 10
    _CLOCK_DRIFT_FACTOR: ClassVar[float] = 0.01
    _RETRY_DELAY: ClassVar[float] = 0.2
    _NUM_EXTENSIONS: ClassVar[int] = 3
    master_timeout: ClassVar[float] = 0.05

    _name: ClassVar[str]  # in the log

    def __init__(
        self,
        *,
        key: str,
        masters: Iterable[Any],
        raise_on_redis_errors: bool = False,
        auto_release_time: float = _AUTO_RELEASE_TIME,
        num_extensions: int | None = _NUM_EXTENSIONS,
        context_manager_blocking: bool = True,
        context_manager_timeout: float = -1,
    ) -> None:
        if not context_manager_blocking and context_manager_timeout != -1:
            raise ValueError("context_manager_timeout: a non-blocking lock does not wait")
        self.key = key
        self.raise_on_redis_errors = raise_on_redis_errors
        self.auto_release_time = auto_release_time
        self.num_extensions = num_extensions
        self.context_manager_blocking = context_manager_blocking
        self.context_manager_timeout = context_manager_timeout
        self._masters = frozenset(masters)
        self._client = shared(
            self._masters,
            self._make,
            clock_drift_factor=self._CLOCK_DRIFT_FACTOR,
            retry_delay=int(self._RETRY_DELAY * 1000),
            master_timeout=int(self.master_timeout * 1000),
        )
        self._taken = Taken()
        self._extension_num = 0

    @property
    def key(self) -> str:
        """The key on the masters: what was given, with a prefix."""
        return self._key

    @key.setter
    def key(self, value: str) -> None:
        self._key = f"{self._KEY_PREFIX}:{value}"

    @property
    def masters(self) -> frozenset[Any]:
        """The caller's clients. Locks travel on connections of their own."""
        return self._masters

    @property
    def auto_release_time(self) -> float:
        """For how long the lock is acquired and extended, in seconds."""
        return self._seconds

    @auto_release_time.setter
    def auto_release_time(self, value: float) -> None:
        known = type(value) is float or type(value) is int  # else it takes long to tell
        if not known and (isinstance(value, bool) or not isinstance(value, Real)):
            raise TypeError(f"auto_release_time: expected seconds, not {type(value).__name__}")
        if not 0.001 <= value <= rules.MAX_MS / 1000:
            raise ValueError("auto_release_time: expected seconds, 1 ms up to 2**42 ms")
        self._seconds = value
        ms = int(value * 1000)
        # (The native client takes a short ttl for seconds unless it has a unit.)
        self._ttl: Milliseconds = ms if ms >= 1000 else timedelta(milliseconds=ms)

    def __repr__(self) -> str:
        return f"<{type(self).__qualname__} key={self._key}>"

    # -- of each kind of lock --------------------------------------------------------------------

    @staticmethod
    def _make(masters: list[Any], **settings: Any) -> Any:
        """A native client."""
        raise NotImplementedError

    @staticmethod
    def _caller() -> Any:
        """The thread or task that calls."""
        raise NotImplementedError

    # -- acquiring -------------------------------------------------------------------------------

    def _until(self, blocking: bool, timeout: float) -> float:
        """When to stop waiting, on the monotonic clock."""
        if timeout == -1:
            return math.inf if blocking else 0.0
        if not blocking:
            raise ValueError("timeout: a non-blocking call does not wait")
        return time.monotonic() + timeout

    def _is_hopeless(self, until: float) -> bool:
        """Is the lock over before it can be granted? The original tries, and never gets it."""
        if type(self._ttl) is int:
            return False
        ns = rules.ns_of(int(self._seconds * 1000))
        if ns > rules.drift_ns(ns, self._CLOCK_DRIFT_FACTOR):
            return False
        if until == math.inf:
            raise ValueError(
                f"auto_release_time: {self._seconds} s is too short for any lock to be granted, "
                "and this call would wait for ever"
            )
        return True

    def _waits(self, until: float, raising: bool) -> Iterator[float]:
        """How long the native client is to wait, in ms, call by call.

        One call does, unless errors of masters are to be raised: it would wait for these masters
        to come back.
        """
        while (left := until - time.monotonic()) > 0:
            if raising:
                left = min(left, _LOOK_S)
            ms = left * 1000
            yield math.ceil(ms) if ms <= rules.MAX_MS else math.inf
            if not raising:
                return

    def _took(self, hold: Any, caller: Any) -> None:
        """The calling thread or task has acquired the lock."""
        self._taken.take(hold, caller)
        self._extension_num = 0

    def _log_queued(self, start: float, acquired: bool) -> None:
        """In the original's words, which programs read."""
        name = self._key.partition(":")[2]
        ms = math.ceil((time.monotonic() - start) * 1000)
        text = "source=pottery sample#%s.enqueued.%s=%dms sample#%s.acquired.%s=%d"
        log.info(text, self._name, name, ms, self._name, name, acquired)

    # -- what is held ----------------------------------------------------------------------------

    def _held(self) -> Any:
        """The native lock that the caller may extend and release, or None."""
        return self._taken.by(self._caller())

    def _extensible(self) -> Any:
        """The same for `extend`. Raises what it does."""
        if self.num_extensions is not None and self._extension_num >= self.num_extensions:
            raise TooManyExtensions(self._key, self._masters)
        hold = self._held()
        if hold is None:
            raise ExtendUnlockedLock(self._key, self._masters, redis_errors=[])
        return hold

    def _extended(self, result: bool) -> None:
        if not result:
            raise ExtendUnlockedLock(self._key, self._masters, redis_errors=[])
        self._extension_num += 1

    def _released(self, hold: Any, result: bool, raising: bool | None) -> None:
        if not result:
            raise ReleaseUnlockedLock(self._key, self._masters, redis_errors=[])
        if self._raises(raising) and hold.release_pending:
            states = [
                Report(row["address"], row["state"], row["cause"], None)
                for row in native.client_of(hold).stats()["masters"]
                if row["state"] != "ready"
            ]
            errors = redis_errors(NoQuorum("", states), exceptions)
            raise QuorumIsImpossible(self._key, self._masters, redis_errors=errors)

    def _leave(self, error: Exception, exc: BaseException | None) -> None:
        """End a with-block whose release has failed."""
        if exc is None or strict:
            raise error
        exc.add_note(f"{type(error).__name__} at the release of lock {self._key}")

    # -- masters that fail -----------------------------------------------------------------------

    def _raises(self, raising: bool | None) -> bool:
        return self.raise_on_redis_errors if raising is None else raising

    def _failed(self, failure: NoQuorum, raising: bool | None) -> list[Any]:
        """The errors of the masters. Raises `QuorumIsImpossible` if that is wanted."""
        errors = redis_errors(failure, exceptions)
        n = len(self._masters)
        if self._raises(raising) and n - len(errors) < rules.quorum(n):
            raise QuorumIsImpossible(self._key, self._masters, redis_errors=errors) from failure
        log.warning("%r: %s", self, failure)
        return errors


class Redlock(_BaseLock):
    """pottery's lock, on any number of independent masters.

    The constructor does no I/O. May be subclassed, and used again and again. Threads may share an
    object: one that has lost the lock cannot release what another one has acquired since.

    Args:
        key: name of the lock; on the masters it has the prefix `redlock:`.
        masters: `redis.Redis` clients, whose addresses, dbs and credentials are used; none: the
            server at `REDIS_URL`, or on this machine.
        raise_on_redis_errors: raise `QuorumIsImpossible` where too many masters fail.
        auto_release_time: the lock ends by itself after so many seconds.
        num_extensions: how often it can be extended; None: without a limit (not in the original).
        context_manager_blocking, context_manager_timeout: as for `acquire`, in a with-statement.

    Attributes:
        master_timeout: a try waits at most so many seconds for answers (class attribute, not in
            the original).

    Raises:
        ConfigurationError: a master that is not supported, or two that are the same.
        TypeError, ValueError: another argument of the wrong type or out of range.
    """

    __slots__ = ()

    _name = "redlock"

    def __init__(
        self,
        *,
        key: str,
        masters: Iterable[Any] = frozenset(),
        raise_on_redis_errors: bool = False,
        auto_release_time: float = _BaseLock._AUTO_RELEASE_TIME,
        num_extensions: int | None = _BaseLock._NUM_EXTENSIONS,
        context_manager_blocking: bool = True,
        context_manager_timeout: float = -1,
    ) -> None:
        super().__init__(
            key=key,
            masters=frozenset(masters) or {_default_master()},
            raise_on_redis_errors=raise_on_redis_errors,
            auto_release_time=auto_release_time,
            num_extensions=num_extensions,
            context_manager_blocking=context_manager_blocking,
            context_manager_timeout=context_manager_timeout,
        )

    @staticmethod
    def _make(masters: list[Any], **settings: Any) -> Any:
        return native_client(masters, **settings)

    @staticmethod
    def _caller() -> Any:
        return threading.current_thread()

    def acquire(
        self,
        *,
        blocking: bool = True,
        timeout: float = -1,
        raise_on_redis_errors: bool | None = None,
    ) -> bool:
        """Acquire the lock.

        Args:
            blocking: wait for it; False: try once.
            timeout: wait for at most so many seconds; -1: for ever.
            raise_on_redis_errors: None: as the constructor was told.

        Returns:
            Whether it was acquired.

        Raises:
            QuorumIsImpossible: too many masters fail, and that is to be raised.
            ValueError: a timeout for a call that does not block.
        """
        start = time.monotonic()
        until = self._until(blocking, timeout)
        if self._is_hopeless(until):
            return False
        acquired = self._try(0, raise_on_redis_errors)
        if acquired or not blocking:
            return acquired
        for wait in self._waits(until, self._raises(raise_on_redis_errors)):
            acquired = self._try(wait, raise_on_redis_errors)
            if acquired:
                break
        self._log_queued(start, acquired)
        return acquired

    def _try(self, wait: float, raising: bool | None) -> bool:
        try:
            hold = self._client.acquire(self._key, self._ttl, wait=wait)
        except NoQuorum as error:
            self._failed(error, raising)
            return False
        if hold is None:
            return False
        self._took(hold, threading.current_thread())
        return True

    def locked(self, *, raise_on_redis_errors: bool | None = None) -> float:
        """For how many more seconds this object holds the lock; 0: it does not.

        Asks the masters. What other objects and processes hold does not count.

        Raises:
            QuorumIsImpossible: too many masters fail, and that is to be raised.
        """
        hold = self._held()
        try:
            if hold is None or not native.client_of(hold).owned(hold):
                return 0
        except NoQuorum as error:
            self._failed(error, raise_on_redis_errors)
            return 0
        return hold.remaining() / 1000  # type: ignore[no-any-return]

    def extend(self, *, raise_on_redis_errors: bool | None = None) -> None:
        """Let the lock last `auto_release_time` from now.

        Raises:
            TooManyExtensions: it was extended as often as it can be.
            ExtendUnlockedLock: it is not held, or too few masters answer.
            QuorumIsImpossible: too many masters fail, and that is to be raised.
        """
        hold = self._extensible()
        try:
            result = hold.extend(self._ttl)
        except NoQuorum as error:
            errors = self._failed(error, raise_on_redis_errors)
            raise ExtendUnlockedLock(self._key, self._masters, redis_errors=errors) from error
        self._extended(result)

    def release(self, *, raise_on_redis_errors: bool | None = None) -> None:
        """Release the lock.

        Raises:
            ReleaseUnlockedLock: it was not held any more.
            QuorumIsImpossible: too few masters have confirmed the release, and that is to be
                raised. The client goes on to send it.
        """
        hold = self._held()
        released = hold is not None and hold.release()
        self._released(hold, released, raise_on_redis_errors)

    def __enter__(self) -> Self:
        """Raises `QuorumNotAchieved` if the lock is not acquired."""
        # (Not by what subclasses override: the original does not, either.)
        if not Redlock.acquire(
            self, blocking=self.context_manager_blocking, timeout=self.context_manager_timeout
        ):
            raise QuorumNotAchieved(self._key, self._masters)
        return self

    def __exit__(
        self, kind: object, exc: BaseException | None, traceback: object
    ) -> Literal[False]:
        try:
            Redlock.release(self)
        except PrimitiveError as error:
            self._leave(error, exc)
        return False


class AIORedlock(_BaseLock):
    """pottery's lock for asyncio: as `Redlock`, with coroutines and `async with`.

    Tasks may share an object, and be cancelled wherever they wait: that leaves no key behind.
    `masters` are `redis.asyncio.Redis` clients.
    """

    __slots__ = ()

    _name = "aioredlock"

    @staticmethod
    def _make(masters: list[Any], **settings: Any) -> Any:
        return _LoopClients(masters, **settings)

    @staticmethod
    def _caller() -> Any:
        return asyncio.current_task()

    async def acquire(
        self,
        *,
        blocking: bool = True,
        timeout: float = -1,
        raise_on_redis_errors: bool | None = None,
    ) -> bool:
        """Acquire the lock; see `Redlock.acquire`."""
        start = time.monotonic()
        until = self._until(blocking, timeout)
        if self._is_hopeless(until):
            return False
        acquired = await self._try(0, raise_on_redis_errors)
        if acquired or not blocking:
            return acquired
        for wait in self._waits(until, self._raises(raise_on_redis_errors)):
            acquired = await self._try(wait, raise_on_redis_errors)
            if acquired:
                break
        self._log_queued(start, acquired)
        return acquired

    async def _try(self, wait: float, raising: bool | None) -> bool:
        task: Any = asyncio.current_task()
        try:
            client = self._client.of(task.get_loop())
            hold = await client.acquire(self._key, self._ttl, wait=wait)
        except NoQuorum as error:
            self._failed(error, raising)
            return False
        if hold is None:
            return False
        self._took(hold, task)
        return True

    async def locked(self, *, raise_on_redis_errors: bool | None = None) -> float:
        """For how many more seconds this object holds the lock; see `Redlock.locked`."""
        hold = self._held()
        try:
            if hold is None or not await native.client_of(hold).owned(hold):
                return 0
        except NoQuorum as error:
            self._failed(error, raise_on_redis_errors)
            return 0
        return hold.remaining() / 1000  # type: ignore[no-any-return]

    async def extend(self, *, raise_on_redis_errors: bool | None = None) -> None:
        """Let the lock last `auto_release_time` from now; see `Redlock.extend`."""
        hold = self._extensible()
        try:
            result = await hold.extend(self._ttl)
        except NoQuorum as error:
            errors = self._failed(error, raise_on_redis_errors)
            raise ExtendUnlockedLock(self._key, self._masters, redis_errors=errors) from error
        self._extended(result)

    async def release(self, *, raise_on_redis_errors: bool | None = None) -> None:
        """Release the lock; see `Redlock.release`."""
        hold = self._held()
        released = hold is not None and await hold.release()
        self._released(hold, released, raise_on_redis_errors)

    async def __aenter__(self) -> Self:
        """Raises `QuorumNotAchieved` if the lock is not acquired."""
        if not await AIORedlock.acquire(
            self, blocking=self.context_manager_blocking, timeout=self.context_manager_timeout
        ):
            raise QuorumNotAchieved(self._key, self._masters)
        return self

    async def __aexit__(self, kind: object, exc: BaseException | None, traceback: object) -> None:
        try:
            await AIORedlock.release(self)
        except PrimitiveError as error:
            self._leave(error, exc)


# -- decorator -----------------------------------------------------------------------------------


def synchronize(
    *,
    key: str,
    masters: Iterable[Any] = frozenset(),
    raise_on_redis_errors: bool = False,
    auto_release_time: float = Redlock._AUTO_RELEASE_TIME,
    blocking: bool = True,
    timeout: float = -1,
) -> Callable[[F], F]:
    """Let one call of a function run at a time, among all processes that use this key.

    Also for coroutine functions, which the original would run without the lock.

    Args:
        key, masters, raise_on_redis_errors, auto_release_time: as for `Redlock`.
        blocking, timeout: as for `Redlock.acquire`; a call that does not get the lock raises
            `QuorumNotAchieved`.

    Raises:
        TypeError: the function is a generator's: its body would run without the lock.
    """
    settings: dict[str, Any] = {
        "key": key,
        "masters": frozenset(masters) or {_default_master()},
        "raise_on_redis_errors": raise_on_redis_errors,
        "auto_release_time": auto_release_time,
        "context_manager_blocking": blocking,
        "context_manager_timeout": timeout,
    }

    def decorator(function: F) -> F:
        def name(args: object, kwargs: object) -> None:
            """Each call has a lock of its own, with the same key."""

        def logged(_: object) -> Any:
            return _logged(Redlock(**settings), function)

        def logged_aio(_: object) -> Any:
            return _logged_aio(AIORedlock(**settings), function)

        decorated: Any
        if iscoroutinefunction(function):
            decorated = wrapped_coroutine(function, name, logged_aio)
        else:
            decorated = wrapped(function, name, logged)
        return decorated  # type: ignore[no-any-return]

    return decorator


@contextmanager
def _logged(lock: Redlock, function: Any) -> Iterator[None]:
    """A lock around one call; logs how long the call has waited for it, and held it."""
    times = [time.monotonic()]
    try:
        with lock:
            times.append(time.monotonic())
            yield
    finally:
        _log_call(lock, function, times)


@asynccontextmanager
async def _logged_aio(lock: AIORedlock, function: Any) -> AsyncIterator[None]:
    times = [time.monotonic()]
    try:
        async with lock:
            times.append(time.monotonic())
            yield
    finally:
        _log_call(lock, function, times)


def _log_call(lock: _BaseLock, function: Any, times: list[float]) -> None:
    """In the original's words."""
    times.append(time.monotonic())
    waited, *held = [(end - start) * 1000 for start, end in pairwise(times)]
    text = "%s() waited for %s for %d ms; "
    text += "held for %d ms" if held else "never acquired lock"
    name = getattr(function, "__qualname__", type(function).__name__)
    log.info(text, name, lock.key, waited, *held)
