"""The sync facade: `Redlock` and `Lock`. Checks arguments, drives plans, raises Python errors.

One client is shared by all threads of a process; it has one connection per master. No rule of the
lock is decided here: see `rules` and `plan`.
"""

from __future__ import annotations

from _thread import allocate_lock
from collections.abc import Callable, Iterable
from threading import local
from typing import Any, ParamSpec, Self, TypeVar

from redlock_fast._api.arguments import Milliseconds, milliseconds
from redlock_fast._api.client import BaseClient, tell_mocks
from redlock_fast._api.decorator import namer, wrapped
from redlock_fast._api.lock import BaseContext, BaseLock, Name, OnLost
from redlock_fast._drivers.threads import Driver, Guard
from redlock_fast._locking import plan
from redlock_fast._locking.plan import deleted, deletion, granted
from redlock_fast._platform.clock import now_ns
from redlock_fast._platform.forks import generation
from redlock_fast._platform.interrupts import raise_pending
from redlock_fast._platform.pool import in_thread
from redlock_fast._protocol.rules import NS_PER_MS
from redlock_fast._protocol.scripts import COUNT_KEY, QUARANTINE_KEY
from redlock_fast.errors import ClosedError, NoQuorum

# A waiting thread looks about so often.
_TICK_S = 0.1

# Tells threads apart by the dict that each has of its own. (Their numbers are used again.)
_here = local()

P = ParamSpec("P")
R = TypeVar("R")


class Lock(BaseLock):
    """A lock that was granted. Made by `Redlock`, never by hand.

    It is held until it is released, lost, or past its deadline on our own monotonic clock. A lock
    that is dropped is not released; its ttl ends it.
    """

    def release(self, *, confirm: bool | None = None) -> bool:
        """Release the lock; see `Redlock.release`."""
        return self.owner.release(self, confirm=confirm)  # type: ignore[no-any-return]

    def extend(self, ttl: Milliseconds | None = None) -> bool:
        """Extend the lock in one round; see `Redlock.extend`."""
        return self.owner.extend(self, ttl)  # type: ignore[no-any-return]

    def __enter__(self) -> Self:
        """Raises `LockLost` or `ValueError` if the lock is not held any more."""
        self._enter()
        return self

    def __exit__(self, kind: object, exc: BaseException | None, traceback: object) -> None:
        """Release. `LockLost` is raised if the lock was lost meanwhile; when the body raised, its
        exception comes out, and a note on it tells of the loss. Nothing else is raised.
        """
        if self._to_leave():
            # (`suppress` is Python code, where a signal handler may raise before the release.)
            try:  # noqa: SIM105
                self.release()
            except ClosedError:
                pass
            self._leave(exc)

    def detach(self) -> str:
        """Give the lock away by its token: this object no longer renews or releases it.

        Another client, or process, takes it over with `Redlock.adopt`, before its ttl ends it. An
        extension under way is waited for, as it could undo that client's.

        Returns:
            The token.

        Raises:
            LockLost: it is lost.
            NoQuorum: its last extension is unanswered; extend it, and try again.
            ValueError: it was released before.
        """
        self.owner._check_held(self)
        self.owner._driver.seize(self._serial())
        try:
            token: str = self.owner._give_away(self)
            return token
        finally:
            self._serial().release()

    def wait_lost(self, timeout: Milliseconds | None = None) -> bool:
        """Wait until the lock is lost or released, or for `timeout` ms; True: it is lost."""
        until = None if timeout is None else now_ns() + milliseconds("timeout", timeout) * NS_PER_MS
        bell = allocate_lock()
        bell.acquire()
        self.watch(bell.release)
        try:
            while self.held:
                now = now_ns()
                if until is not None and now >= until:
                    return False
                left = min(self.deadline_ns, until or plan.FOREVER) - now
                # In steps: an exception that another thread sets is raised between two of them.
                bell.acquire(True, max(min(left / 1e9, _TICK_S), 0))
                raise_pending()
            return self.lost
        finally:
            self.unwatch(bell.release)

    def _serial(self) -> Guard:
        """Extends of one lock are serialised by this; most locks never need it."""
        if self.guard is None:
            guard = Guard()
            if self.guard is None:  # still: a finalizer may have run meanwhile
                self.guard = guard
        return self.guard  # type: ignore[no-any-return]


class Redlock(BaseClient):
    """A Redlock client for N independent Redis or Valkey masters, shared by all threads.

    The constructor does no I/O. All durations are whole milliseconds (int or timedelta).

    Args:
        masters: one or a sequence of: URL texts, dicts of redis-py keywords, or clients of redis-py
            or valkey-py, whose address, db, credentials and TLS settings are used.
        retries: tries after the first one; 0: exactly one try.
        retry_delay: upper bound of the random pause between tries, uniform(0, retry_delay). 200 is
            what the clients in the field use.
        clock_drift_factor: share of a ttl that the client's and a server's clock may be wrong by
            together; 0.01 as on the Redlock page's reference client.
        master_timeout: a try waits at most this long for answers. The first waits for connections
            before that, see `connect_timeout`.
        connect_timeout: bound of one connection's look-up, connect, TLS and log-in; goes on across
            tries.
        confirm_release: False: releases do not wait for answers; see `release`.
        quarantine: a master that may have lost its keys has no vote until all would have expired.
            All clients of these masters must have it, and the same `max_ttl`; see `enroll`.
        max_ttl: with `quarantine`: the longest ttl that any client uses.
        fence_from_clock: masters that have lost their count for fences take it from the clients'
            clocks, which must not differ by more than `max_ttl` then. False: from other masters, so
            one master alone gives no fences after a restart.

    Raises:
        ConfigurationError: a master that makes no sense, is named twice, or is not supported.
        TypeError, ValueError: another argument of the wrong type or out of range.
    """

    _lock_type = Lock

    def _make_driver(self) -> None:
        self._driver = Driver(self._fleet, self._settings, self._renewals, self._lines)

    # -- one lock --------------------------------------------------------------------------------

    def acquire(
        self,
        resource: str | bytes,
        ttl: Milliseconds,
        *,
        wait: Milliseconds | float | None = None,
        renew: bool = False,
        fence: bool = False,
    ) -> Lock | None:
        """Acquire the lock of a resource.

        Args:
            resource: name of the lock and Redis key: str (UTF-8) or bytes, 1 byte to 64 KiB.
            ttl: expiry of the key, in ms; below 1000 only as a timedelta.
            wait: None: `retries` decides; 0: one try; a number of ms: keep trying that long,
                whatever `retries`; `math.inf`: for ever (interruptible).
            renew: renew it until it is released, as `start_renewal` does.
            fence: give it a `Lock.fence`, a number that grows from holder to holder. The client
                needs `quarantine`.

        Returns:
            The lock, or None when it is taken.

        Raises:
            NoQuorum: too few masters gave a usable answer in the last try, or they came too late.
            ClosedError: the client is closed, or was closed meanwhile.
            RuntimeError: `wait` is `math.inf`, and this very thread holds and renews the lock.
            TypeError, ValueError: an argument, before anything was sent.
        """
        lock, _ = self._try(resource, ttl, wait, fence)
        self._driver.hand_over(lock)
        if renew and lock is not None:
            self._renew(lock, None, plan.FOREVER)
        return lock

    def _try(
        self,
        resource: str | bytes,
        ttl: Milliseconds,
        wait: Milliseconds | float | None,
        fence: bool,
    ) -> tuple[Lock | None, Any]:
        round = self._first_try(resource, ttl, wait, fence)
        lock = None
        if round is None:
            now = now_ns()
        else:
            try:
                now = self._driver.run_alone(round)
                try:
                    lock = granted(self._fleet, self._settings, round, now)
                    if fence and lock is not None:
                        self._fences.give(self._fleet, lock, round)
                finally:
                    self._driver.leave(round)
            except BaseException:
                self._lines.end(round.key_of(0), round)
                raise
        if lock is None or (fence and not lock.number):
            here = _here.__dict__
            steps = self._plan_again(resource, ttl, wait, round, now, here, fence, lock)
            try:
                lock, round = self._driver.drive(steps)
            finally:
                if lock is None and self._traces is not None:
                    self._traces.tell()
        return self._claimed(lock, resource), round

    def extend(self, lock: Lock, ttl: Milliseconds | None = None) -> bool:
        """Extend a lock to `ttl` ms from now, in one round; a shorter ttl is set too.

        Args:
            ttl: in ms; None: the ttl it has.

        Returns:
            True; or False: the lock is lost (or was not held), and is not held any more.

        Raises:
            NoQuorum: no quorum of answers; the lock stays held until `remaining()` says 0.
            ValueError: the lock is another client's, or the ttl makes no sense.
            ClosedError: the client is closed.
            RuntimeError: called by a signal handler in the middle of an extension of this lock.
        """
        ms = self._extension_ms(lock, ttl)
        if ms < 0:
            return False
        results, round = self._driver.extend([lock], [ms])
        return self._extended(results[0], round)

    def release(self, lock: Lock, *, confirm: bool | None = None) -> bool:
        """Release a lock on every master.

        Masters that do not answer change nothing about the result, since the lock was ours until
        its deadline. Their keys are deleted in the background, or end with their ttl; see
        `Lock.release_pending`. That also holds when a signal handler interrupts this call.

        Args:
            confirm: False: return as soon as the deletions are sent, one round trip earlier. The
                result then rests on our clock alone. None: as the client's `confirm_release` says.

        Returns:
            True: the lock was ours until now. False: it was lost, or released before.

        Raises:
            ValueError: the lock is another client's.
            ClosedError: the client was closed before.
        """
        if not self._releasable(lock):
            return False
        self._driver.enter()
        if self._hand_on(lock):
            return True
        if not (self._confirm if confirm is None else confirm):
            return self.release_many([lock], confirm=False)[0]
        round = deletion(self._fleet, lock, now_ns())
        result: bool = deleted(self._fleet, self._settings, lock, self._driver.run_alone(round))
        self._driver.leave(round)
        self._let_go(lock)
        return result

    def lock(
        self,
        resource: Name,
        ttl: Milliseconds = 10_000,
        *,
        wait: Milliseconds | float | None = None,
        renew: bool = True,
        on_lost: OnLost | None = None,
        max_hold: Milliseconds | float | None = None,
        fence: bool = False,
    ) -> LockContext:
        """A context manager that holds a lock while its block runs; also a decorator.

        The lock is renewed from a third of its ttl on, by a background thread of the client. Enter
        raises `NotAcquired` when the lock is taken, and what `acquire` raises. Exit raises
        `LockLost` when the lock was lost meanwhile, unless the body raised: then a note on its
        exception tells of the loss.

        Args:
            resource, ttl, wait: as for `acquire`. If this process dies, others wait for the ttl.
                For a decorator, `resource` may be a function that makes the name from the arguments
                of a call: `lambda order: f"order:{order.id}"`. They are matched by name.
            renew: False: the lock ends with its ttl, whether the block has ended or not.
            on_lost, max_hold: as for `start_renewal`; `max_hold` counts from the grant.
            fence: as for `acquire`.
        """
        return LockContext(self, resource, ttl, wait, renew, on_lost, max_hold, fence=fence)

    # -- renewal ---------------------------------------------------------------------------------

    def start_renewal(
        self,
        lock: Lock,
        *,
        on_lost: OnLost | None = None,
        max_hold: Milliseconds | float | None = None,
    ) -> None:
        """Renew a lock until it is released, or dropped by the program.

        Its ttl is set anew each time a third of it is over. If masters do not answer that is tried
        again until the deadline.

        Args:
            on_lost: called once, with the lock and the reason ("expired" or "foreign"), if the lock
                is lost: at its deadline at the latest, in another thread. None: as before.
            max_hold: in ms from now on, at least the ttl: the lock ends then, though its holder may
                be stuck. None: it is renewed without a limit.

        Raises:
            LockLost, ValueError: the lock is not held, or it is another client's.
            ClosedError: the client is closed.
        """
        limit_ns = self._renewable(lock, max_hold)
        self._driver.enter()
        self._renew(lock, on_lost, limit_ns)

    def _renew(self, lock: Lock, on_lost: OnLost | None, limit_ns: int) -> None:
        tell = lock.tell if on_lost is None else in_thread(on_lost)
        self._driver.keeper.wake(self._renewing(lock, _here.__dict__, tell, limit_ns))

    # -- many locks ------------------------------------------------------------------------------

    def acquire_many(
        self,
        resources: Iterable[str | bytes],
        ttl: Milliseconds,
        *,
        wait: Milliseconds | float | None = 0,
        fence: bool = False,
    ) -> list[Lock | None]:
        """Acquire many locks, each on its own, pipelined to all masters.

        Args:
            resources: names, none of them twice.
            ttl: expiry of each key, in ms.
            wait: as for `acquire`; tries go on only while what was granted keeps half its validity.
            fence: as for `acquire`, to each lock.

        Returns:
            Per resource, in order: the lock, or None if it is already held.

        Raises:
            NoQuorum: some item ended without a quorum; what was granted has been released.
            ValueError: a resource is named twice; and as `acquire`.
        """
        steps = self._plan_many(resources, ttl, wait, fence)
        locks = [] if steps is None else self._driver.drive(steps)
        self._driver.hand_over(locks)
        return locks

    def extend_many(self, locks: Iterable[Lock], ttl: Milliseconds | None = None) -> list[bool]:
        """Extend many locks, pipelined; all are finished before anything is raised.

        Returns:
            Per lock, in order: as `extend`.

        Raises:
            NoQuorum: some had no quorum of answers; `.results` has None for them.
            ValueError: a lock is another client's.
        """
        results, places, held, ttls = self._extensions(locks, ttl)
        answers, round = self._driver.extend(held, ttls) if held else ([], None)
        return self._filled(results, places, answers, round)

    def release_many(self, locks: Iterable[Lock], *, confirm: bool | None = None) -> list[bool]:
        """Release many locks, pipelined. Per lock, in order, the result is that of `release`.

        Raises:
            ValueError: a lock is another client's.
            ClosedError: the client was closed before.
        """
        results, steps = self._plan_release(locks, confirm)
        return results if steps is None else self._driver.drive(steps)

    # -- asking, handing over ---------------------------------------------------------------------

    def locked(self, resource: str | bytes) -> bool:
        """Does a quorum of masters hold the key, with any token?

        Raises:
            NoQuorum: no quorum of answers.
        """
        steps = self._plan_locked(resource)
        return self._driver.drive(steps)

    def owned(self, lock: Lock) -> bool:
        """Does a quorum of masters still hold our token? Asks them; see `Lock.held` for no I/O.

        Raises:
            NoQuorum: no quorum of answers.
            ValueError: the lock is another client's.
        """
        steps = self._plan_owned(lock)
        return steps is not None and self._driver.drive(steps)

    def adopt(
        self,
        resource: str | bytes,
        token: str | bytes,
        ttl: Milliseconds,
        *,
        fence: bool = False,
    ) -> Lock | None:
        """Take over a lock that was handed over by its token: one extension to `ttl` ms.

        Args:
            fence: give it a `Lock.fence` of its own, larger than that of the holder before.

        Returns:
            The lock, or None when no quorum holds that token any more.

        Raises:
            NoQuorum: no quorum of answers.
            TypeError, ValueError: an argument.
        """
        steps = self._plan_adopt(resource, token, ttl, fence)
        lock = self._driver.drive(steps)
        return self._claimed(lock, resource)  # type: ignore[no-any-return]

    def release_token(self, resource: str | bytes, token: str | bytes) -> bool:
        """Release a lock by its token alone.

        Returns:
            True: a quorum held that token until now.

        Raises:
            NoQuorum: no quorum of answers.
            TypeError, ValueError: an argument.
        """
        steps = self._plan_release_token(resource, token)
        return self._driver.drive(steps)

    # -- the client ------------------------------------------------------------------------------

    def enroll(self) -> None:
        """Let masters vote that are new: on them no client has ever held a lock.

        With `quarantine`, a master without any trace of it may have lost its keys, and has no vote
        for `max_ttl`. Call this once, when you set masters up, and it has one now. It also begins
        to count for fences; so call it as well if a majority has lost its counts.

        Raises:
            RuntimeError: some masters vote already, so others may have restarted. Nothing has
                changed; those vote when their quarantine is over.
            NoQuorum: a master does not answer.
            ValueError: the client has no quarantine.
        """
        clients = self._alone()
        try:
            new = self._may_enroll([client._votes() for client in clients])
            counting = 0 if new else sum(client.locked(COUNT_KEY) for client in clients)
            if 2 * counting <= len(clients):
                for client in clients:
                    client._driver.drive(client._plan_vote())
        finally:
            for client in clients:
                client.close()

    def _votes(self) -> bool:
        """For a client of one master: does it vote?"""
        try:
            self.locked(QUARANTINE_KEY)
        except NoQuorum as error:
            self._in_quarantine(error)
            return False
        return True

    def connect(self) -> None:
        """Open the connections ahead of the first lock; optional.

        Returns when each is ready or has failed, or after `connect_timeout`; see `stats` for which.
        """
        generation()  # in a child that C code has forked, the driver is another one now
        self._driver.connect(self._connect_timeout_ns)

    def close(self) -> None:
        """Disconnect; held locks are not released. Idempotent.

        Waiting callers get `ClosedError`. Pending deletes are answered first, so that no clean-up
        is lost: until none has answered anything for `master_timeout`, and at most 5 s.
        """
        generation()
        self._driver.close(self._master_timeout_ns)
        if self._traces is not None:
            self._traces.tell()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()


class LockContext(BaseContext):
    """What `Redlock.lock()` returns: a context manager, and a decorator for plain functions."""

    def __enter__(self) -> Lock:
        self._begin()
        try:
            lock, round = self._client._try(self._resource, self._ttl, self._wait, self._fence)
            self._entered(lock, round)
            if self._max_hold_ns or self._on_lost is not None:
                self._client._renew(lock, self._on_lost, self._max_hold_ns)
            return lock  # type: ignore[no-any-return]
        except BaseException:
            self._end()
            raise

    def __exit__(self, kind: object, exc: BaseException | None, traceback: object) -> None:
        lock = self._end()
        if lock is not None:
            lock.__exit__(kind, exc, traceback)

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        """Decorate: every call acquires the lock anew, and releases it.

        Raises:
            TypeError: a coroutine function, or one whose body runs after the call, as a generator's
                does. A call that returns something of the kind is a `TypeError` too.
        """
        return wrapped(function, namer(self._resource, function), lambda name: self._another(name))


tell_mocks(Redlock, Lock)
