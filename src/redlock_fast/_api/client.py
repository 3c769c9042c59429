"""What both facades' clients have in common: all that neither sends nor waits.

Checks arguments and makes the plans, which the verbs of the facades (`client`, `asyncio`) drive. No
rule of the lock is decided here: see `rules` and `plan`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextvars import copy_context
from functools import partial
from inspect import Parameter, Signature
from typing import Any, NoReturn, Self, SupportsIndex, TypeVar
from weakref import ref

from redlock_fast._api import arguments
from redlock_fast._api.arguments import Milliseconds, resource_key, ttl_ms
from redlock_fast._api.lock import BaseLock, OnLost, shown
from redlock_fast._config.masters import MasterOptions, MasterSpec, parse_masters
from redlock_fast._io.resolver import ask
from redlock_fast._io.subscriber import Subscriber
from redlock_fast._locking import plan
from redlock_fast._locking.fencing import Fences, begin
from redlock_fast._locking.hold import HELD, Settings
from redlock_fast._locking.plan import Plan
from redlock_fast._locking.schedule import Renewals
from redlock_fast._locking.traces import Traces
from redlock_fast._locking.wait_queue import Lines, again, first_try, hand_on
from redlock_fast._platform.clock import now_ns, wall_us
from redlock_fast._platform.entropy import draw_jitter, draw_tokens
from redlock_fast._platform.forks import generation, tell_of_forks
from redlock_fast._platform.threads import let_others_run
from redlock_fast._protocol import rules
from redlock_fast._protocol.fleet import Fleet
from redlock_fast._protocol.round import Round
from redlock_fast._protocol.rules import NS_PER_MS
from redlock_fast._protocol.scripts import QUARANTINE_KEY
from redlock_fast.errors import NoQuorum

L = TypeVar("L", bound=BaseLock)

# Of the constructor of clients: `inspect` finds no signature of a compiled one. (A test compares.)
_DEFAULTS = {
    "retries": 3,
    "retry_delay": 200,
    "clock_drift_factor": 0.01,
    "master_timeout": 50,
    "connect_timeout": 1000,
    "confirm_release": True,
    "quarantine": False,
    "max_ttl": 60_000,
    "fence_from_clock": False,
}
_CONSTRUCTOR = Signature(
    [
        Parameter("masters", Parameter.POSITIONAL_OR_KEYWORD),
        *[Parameter(name, Parameter.KEYWORD_ONLY, default=_DEFAULTS[name]) for name in _DEFAULTS],
    ]
)


def tell_mocks(*classes: type) -> None:
    """Have mocks made by `unittest.mock.create_autospec` refuse the calls that these would refuse.

    It asks a compiled method's `__call__` what the method takes, and that does not know.
    """
    for cls in classes:
        for name in dir(cls):
            method = getattr(cls, name)
            if not name.startswith("_") and hasattr(method, "__code__"):
                method.__call__ = partial(method, None)


class BaseClient:
    """What a client is without its driver. Arguments: see `redlock_fast.Redlock`."""

    __signature__ = _CONSTRUCTOR
    _lock_type = BaseLock  # the facade's own

    # For type checkers; base_client.pxd makes them fields of a C struct.
    _fleet: Fleet
    _settings: Settings
    _renewals: Renewals
    _lines: Lines
    _fences: Fences
    _options: Sequence[MasterOptions]
    _inherited: Any  # drivers of parent processes, linked
    _master_timeout_ns: int
    _connect_timeout_ns: int
    _confirm: bool
    _quarantine: tuple[bytes, bytes, bytes] | None  # see `Fleet`
    _traces: Traces | None

    def __init__(
        self,
        masters: MasterSpec | Sequence[MasterSpec],
        *,
        retries: SupportsIndex = 3,
        retry_delay: Milliseconds = 200,
        clock_drift_factor: float = 0.01,
        master_timeout: Milliseconds = 50,
        connect_timeout: Milliseconds = 1000,
        confirm_release: bool = True,
        quarantine: bool = False,
        max_ttl: Milliseconds = 60_000,
        fence_from_clock: bool = False,
    ) -> None:
        self._options = parse_masters(masters)
        self._master_timeout_ns = (
            arguments.milliseconds("master_timeout", master_timeout, least=1) * NS_PER_MS
        )
        connect_ms = arguments.milliseconds("connect_timeout", connect_timeout, least=1)
        max_ttl_ms = arguments.milliseconds("max_ttl", max_ttl, least=1)
        count_from = b"0" if arguments.flag("fence_from_clock", fence_from_clock) else b""
        self._quarantine = None
        if arguments.flag("quarantine", quarantine):
            lasts_ms = max_ttl_ms + max_ttl_ms // 10  # clocks differ
            self._quarantine = b"%d" % max_ttl_ms, b"%d" % lasts_ms, count_from
        self._settings = Settings(
            retries=arguments.count("retries", retries),
            retry_delay_ns=arguments.milliseconds("retry_delay", retry_delay) * NS_PER_MS,
            drift_factor=arguments.drift_factor(clock_drift_factor),
            draw=draw_tokens,
            jitter=draw_jitter,
            lock_type=self._lock_type,
            max_ttl_ms=max_ttl_ms if quarantine else rules.MAX_MS,
        )
        self._connect_timeout_ns = connect_ms * NS_PER_MS
        self._confirm = arguments.flag("confirm_release", confirm_release)
        self._inherited = None
        self._traces = None
        self._set_up()
        tell_of_forks(self)

    def _set_up(self) -> None:
        """Make all that belongs to one process."""
        self._fleet = Fleet(
            self._options,
            self._master_timeout_ns,
            self._connect_timeout_ns,
            draw_jitter,
            self._quarantine,
        )
        if self._traces is not None:
            self._tell(self._traces.trace)
        self._renewals = Renewals()
        self._fences = Fences(wall_us)
        timeouts = self._master_timeout_ns, self._connect_timeout_ns
        make_ears = partial(_make_ears, self._options, *timeouts)
        self._lines = Lines(self._fleet.n, self._settings, make_ears)
        self._make_driver()
        client: Any = self  # whose driver is of the facade's type
        self._fleet.ask = partial(ask, wake=ref(client._driver))

    def _make_driver(self) -> None:
        """The facade's own."""
        raise NotImplementedError

    def after_fork(self) -> None:
        """In a forked child: begin anew, and leave the parent's connections and locks to it."""
        client: Any = self  # whose driver is of the facade's type
        inherited = client._driver
        inherited.leave_behind()
        if self._lines.ears is not None:
            self._lines.ears.leave_behind()
        self._inherited = (inherited, self._inherited)  # the fork may have come within its calls
        self._set_up()
        client._driver.closed = inherited.closed

    def _tell(self, trace: Callable[..., object]) -> None:
        """Have a tracer told of calls that acquire, and of locks that have ended: see `traces`."""
        self._traces = self._fleet.traces = Traces(trace)

    def _own_fleet(self) -> Fleet:
        """The fleet of this process. A child that C code has forked makes its own here."""
        generation()
        return self._fleet

    def _alone(self) -> list[Self]:
        """A client like this one for each master.

        Raises:
            ValueError: this one has no quarantine.
        """
        if self._quarantine is None:
            raise ValueError("enroll() is for clients with quarantine=True")
        timeout_ms = max(self._master_timeout_ns, self._connect_timeout_ns) // NS_PER_MS
        clients = []
        options: Any  # which the constructor takes in place of a URL
        for options in self._options:
            client = type(self).__new__(type(self))
            BaseClient.__init__(  # a subclass may have another constructor
                client,
                options,
                master_timeout=timeout_ms,
                connect_timeout=timeout_ms,
                quarantine=True,
                max_ttl=self._settings.max_ttl_ms,
                fence_from_clock=self._quarantine[2] != b"",
            )
            clients.append(client)
        return clients

    def _may_enroll(self, votes: list[bool]) -> bool:
        """Are all masters new? False: all vote already."""
        if any(votes) and not all(votes):
            addresses = [options.address for options in self._options]
            silent = [where for where, voting in zip(addresses, votes, strict=True) if not voting]
            raise RuntimeError(
                f"cannot enroll: {', '.join(silent)} may have lost keys, as others vote already"
            )
        return not any(votes)

    def _plan_vote(self) -> Plan[None]:
        """For a client of one master: end its quarantine, and have it count."""
        yield from plan.release_token(self._fleet, QUARANTINE_KEY, b"1")
        yield from begin(self._fleet)

    def _in_quarantine(self, error: NoQuorum) -> None:
        """Raises the error unless that is why the only master gave no answer."""
        if error.reports[0].outcome != "QUARANTINED":
            raise error

    def _ttl_ms(self, ttl: Milliseconds) -> int:
        return ttl_ms(ttl, self._settings.drift_factor, self._settings.max_ttl_ms)

    # -- the plans of the verbs, their arguments checked -------------------------------------------

    def _first_try(
        self,
        resource: str | bytes,
        ttl: Milliseconds,
        wait: Milliseconds | float | None,
        fence: bool,
    ) -> Round | None:
        """The round that an acquire begins with.

        None: another caller of this client has the lock, or wants it, and this one is to wait.
        """
        settings = self._settings
        if self._traces is not None:
            self._traces.tell()
        limit = None if wait is None else arguments.wait_ns(wait, plan.FOREVER)
        key = resource_key(resource)
        ms = ttl_ms(ttl, settings.drift_factor, settings.max_ttl_ms)
        if fence:
            self._check_fence()
        round = first_try(self._own_fleet(), settings, self._lines, key, ms, limit)
        if fence and round is not None:
            self._fences.ask(round)
        return round

    def _check_fence(self) -> None:
        if self._quarantine is None:
            raise ValueError(
                "fence: needs a client with quarantine=True, or a master that has lost its count "
                "could give the same number again"
            )

    def _plan_again(
        self,
        resource: str | bytes,
        ttl: Milliseconds,
        wait: Milliseconds | float | None,
        round: Round | None,
        now: int,
        holder: Any,
        fence: bool,
        lock: Any,
    ) -> Plan[tuple[Any, Any]]:
        """What follows a first try that was not made, or not granted, or not with a fence.

        Raises:
            RuntimeError: it would wait for ever for a lock that `holder`, the thread or task that
                waits, holds and renews.
        """
        limit = arguments.wait_ns(wait, plan.FOREVER)
        key = resource_key(resource)
        if lock is None:
            try:
                self._check_end(resource, key, limit, holder)
            except RuntimeError:
                self._lines.end(key, round)
                raise
        ms = self._ttl_ms(ttl)
        steps: Plan[tuple[Any, Any]] = again(
            self._fleet,
            self._settings,
            self._lines,
            key,
            ms,
            round,
            now,
            limit,
            self._fences if fence else None,
            lock,
        )
        return steps

    def _check_end(self, resource: str | bytes, key: bytes, limit: int | None, holder: Any) -> None:
        """Raises RuntimeError if a wait of this thread or task for this lock could not end."""
        if limit == plan.FOREVER and self._renewals.held_by(holder, key, generation()):
            raise RuntimeError(
                f"cannot wait for lock {shown(resource)} without a limit: the very thread or task "
                "that waits holds it, and renews it"
            )

    def _hand_on(self, lock: BaseLock) -> bool:
        """Give a lock that is to be released to the next caller that waits, if that may be."""
        lines = self._lines
        return lines.waiting > 0 and hand_on(self._fleet, lines, lock, now_ns())

    def _let_go(self, lock: BaseLock, unheard: bool = False) -> None:
        """A lock was released on the masters: callers that wait may ask for it.

        Args:
            unheard: the answers are not waited for.
        """
        round = lock.ending
        if round is not None and (round.wanted or unheard or self._lines.waiting):
            self._lines.released(lock.key, round, now_ns(), unheard)
        if self._traces is not None:
            self._traces.tell()

    def _plan_many(
        self,
        resources: Iterable[str | bytes],
        ttl: Milliseconds,
        wait: Milliseconds | float | None,
        fence: bool,
    ) -> Plan[list[Any]] | None:
        """None: there is nothing to do."""
        names = arguments.several("names", resources)
        keys = []
        for i, name in enumerate(names):
            keys.append(resource_key(name))
            let_others_run(i)
        if len(set(keys)) != len(keys):
            raise ValueError("a resource is named twice")
        ms = self._ttl_ms(ttl)
        limit = arguments.wait_ns(wait, plan.FOREVER)
        fleet = self._own_fleet()
        acquire_many: Any = plan.acquire_many
        if fence:
            self._check_fence()
            acquire_many = self._fences.acquire_many
        if not keys:
            return None
        return self._claiming(names, acquire_many(fleet, self._settings, keys, ms, limit))

    def _claiming(self, names: list[str | bytes], steps: Plan[list[Any]]) -> Plan[list[Any]]:
        locks = yield from steps
        for name, lock in zip(names, locks, strict=True):
            self._claimed(lock, name)
        return locks

    def _plan_locked(self, resource: str | bytes) -> Plan[bool]:
        return plan.look(
            self._own_fleet(), plan.LOCKED, resource_key(resource), b"", plan.ALL_MASTERS
        )

    def _plan_owned(self, lock: BaseLock) -> Plan[bool] | None:
        """None: it is not."""
        if not self._releasable(lock):
            return None
        return plan.look(self._fleet, plan.OWNED, lock.key, lock.secret, lock.voters())

    def _plan_adopt(
        self, resource: str | bytes, token: str | bytes, ttl: Milliseconds, fence: bool
    ) -> Plan[Any]:
        key, secret, ms = resource_key(resource), arguments.token(token), self._ttl_ms(ttl)
        fleet = self._own_fleet()
        if fence:
            self._check_fence()
            return self._fences.adopt(fleet, self._settings, key, secret, ms)
        return plan.adopt(fleet, self._settings, key, secret, ms)

    def _plan_release_token(self, resource: str | bytes, token: str | bytes) -> Plan[bool]:
        return plan.release_token(self._own_fleet(), resource_key(resource), arguments.token(token))

    # -- and what comes before and after them ------------------------------------------------------

    def _claimed(self, lock: Any, resource: str | bytes) -> Any:
        """A lock that was granted, or None, for the user."""
        if lock is not None:
            hold = lock
            hold.claim(resource, self)
            if self._traces is not None:
                hold.context = copy_context()
                hold.granted_ns = now_ns()
        return lock

    def _check(self, lock: Any) -> None:
        if not isinstance(lock, BaseLock):
            raise TypeError(f"expected a Lock, not {type(lock).__name__}")
        hold = lock
        if hold.owner is not self:
            raise ValueError("the lock was taken by another client")

    def _releasable(self, lock: Any) -> bool:
        """Is it ours, and neither released nor lost? (It may be past its deadline.)"""
        self._check(lock)
        hold = lock
        if hold.process != generation() or hold.state != HELD:
            return False
        if hold.cover is not None:
            lock._look()
        return True

    def _extension_ms(self, lock: Any, ttl: Milliseconds | None) -> int:
        """To how long a lock is to be extended; -1: it is another process'."""
        self._check(lock)
        ms: int = lock.ttl_ms
        if ttl is not None:
            ms = self._ttl_ms(ttl)
        return ms if lock.process == generation() else -1

    def _extensions(
        self, locks: Iterable[L], ttl: Milliseconds | None
    ) -> tuple[list[bool | None], list[int], list[L], list[int]]:
        """Results to be filled in, and what to extend: its places, the locks, their ttls in ms."""
        batch = self._batch(locks)
        ms = 0 if ttl is None else self._ttl_ms(ttl)
        places = [i for i, lock in enumerate(batch) if lock.process == generation()]
        held = [batch[i] for i in places]
        return [False] * len(batch), places, held, [ms or lock.ttl_ms for lock in held]

    def _plan_release(
        self, locks: Iterable[BaseLock], confirm: bool | None
    ) -> tuple[list[bool], Plan[list[bool]] | None]:
        """Results to be filled in, and the plan that does so; None: there is nothing to release."""
        batch = self._batch(locks)
        results = [False] * len(batch)
        places = [i for i, lock in enumerate(batch) if self._releasable(lock)]
        if not places:
            return results, None
        held = [batch[i] for i in places]
        confirmed = self._confirm if confirm is None else confirm
        steps = plan.release_many(self._fleet, self._settings, held, now_ns(), confirmed)
        return results, self._releasing(results, places, steps, held, confirmed)

    def _releasing(
        self,
        results: list[bool],
        places: list[int],
        steps: Plan[list[bool]],
        held: list[BaseLock],
        confirmed: bool,
    ) -> Plan[list[bool]]:
        answers = yield from steps
        for i, answer in zip(places, answers, strict=True):
            results[i] = answer
        for lock in held:
            self._let_go(lock, not confirmed)
        return results

    def _batch(self, locks: Iterable[L]) -> list[L]:
        batch = arguments.several("locks", locks)
        for lock in batch:
            self._check(lock)
        if len(set(map(id, batch))) != len(batch):
            raise ValueError("a lock is named twice")
        return batch

    def _filled(
        self,
        results: list[bool | None],
        places: list[int],
        answers: Iterable[bool | None],
        round: Any,
    ) -> list[bool]:
        """Put the answers of a batch's extension in their places.

        Raises:
            NoQuorum: some have none.
        """
        for i, answer in zip(places, answers, strict=True):
            results[i] = answer
        if None in results:
            raise plan.no_quorum(self._fleet, round, "cannot extend", results)
        return results  # type: ignore[return-value]

    def _renewing(self, lock: BaseLock, holder: Any, tell: OnLost | None, limit_ns: int) -> int:
        """Begin to renew a lock. Returns when it is due.

        Args:
            holder: the thread or task that holds it.
            limit_ns: it is held no longer than so; 0: it is not extended, only watched for `tell`.
        """
        now = now_ns()
        end_ns = now + limit_ns if limit_ns else 0
        due: int = self._renewals.add(lock, holder, tell, end_ns, now)
        if end_ns and now < lock.deadline_ns and lock.origin is not None:
            self._hear(lock)
            client: Any = self  # whose driver is of the facade's type
            lock.cover_by(client._driver.native_renewer, self._settings, now)
        return due

    def _hear(self, lock: BaseLock) -> None:
        """Read what the masters have answered to the standby, and wait for nothing."""
        if lock.cover is not None and lock.cover.in_flight:
            client: Any = self
            client._driver.catch_up()

    def stop_renewal(self, lock: Any) -> None:
        """Let a lock end with its ttl. Its `on_lost` is not called any more. No I/O.

        Raises:
            ValueError: the lock is another client's.
        """
        if self._releasable(lock):
            lock.due_ns = 0
            lock.tell = None
            self._hear(lock)
            lock.uncover()

    def _extended(self, result: bool | None, round: Any) -> bool:
        """One lock's result; None, no quorum of answers, is raised."""
        if result is None:
            raise plan.no_quorum(self._fleet, round, "cannot extend")
        return result

    def _renewable(self, lock: BaseLock, max_hold: Milliseconds | float | None) -> int:
        """For how long a lock is to be renewed, in ns. Raises LockLost or ValueError."""
        self._check_held(lock)
        return arguments.max_hold_ns(max_hold, lock.ttl_ms, plan.FOREVER)

    def _check_held(self, lock: Any) -> None:
        """Raises LockLost or ValueError if it is not."""
        self._check(lock)
        lock.raise_if_lost()
        if lock.state != HELD:
            raise ValueError(f"lock {shown(lock.resource)} was released before")

    def _give_away(self, lock: BaseLock) -> str:
        """The token of a lock that is no longer ours; no extension of it is under way."""
        self._check_held(lock)
        self._hear(lock)
        if lock.unanswered or (lock.cover is not None and lock.cover.in_flight):
            raise NoQuorum(
                f"cannot hand over lock {shown(lock.resource)}: its last extension is unanswered "
                "and could still undo another client's; extend it first"
            )
        lock.leave()
        return lock.token

    # -- the client --------------------------------------------------------------------------------

    def stats(self) -> dict[str, Any]:
        """Counters since the client was made, and the state of each master. No I/O.

        Returns:
            A plain dict: acquired, contended, no_quorum, too_late, released, extended, lost;
            waiting (callers that wait for a lock now); handed_on (locks that went from one caller
            to the next without a word to the masters) and told (locks that were granted after
            masters had told of a release), and how long that took in all (handed_on_ms, told_ms);
            acquire_ms (from the call to its verdict), waited_ms (the same, of callers that got a
            lock that was taken), validity_ms (what was left of a lock when it was granted) and
            margin_ms (... when an extension of it was confirmed);
            and `masters`, a list of dicts: address, state (down, connecting, greeting, ready,
            suspect, closed), in_flight (commands that it has not answered), pending_deletes
            (clean-ups that wait for a connection), reconnects, replies, errors (count by kind),
            cause (of the last failure), ms (of the last reply, or None), round_trip_ms (of replies
            that a call waited for) and late (how many came when none did any more).

            From acquire_ms to margin_ms, and round_trip_ms, are histograms: dicts with count, sum
            and `buckets`, where {1.0: 5, 4.0: 6} says that 5 took up to 1 ms, and 6 up to 4 ms.
        """
        generation()  # a forked child has counters of its own
        stats: dict[str, Any] = self._fleet.stats()
        masters = stats.pop("masters")
        client: Any = self  # whose driver is of the facade's type
        if client._driver.closed:
            for row in masters:
                row["state"] = "closed"
        return {**stats, **self._lines.stats(), **self._fleet.times(), "masters": masters}

    def __repr__(self) -> str:
        if self._fleet is None:  # the constructor has raised, and a debugger shows what is there
            return "<Redlock>"
        rows = ", ".join(master.address for master in self._fleet.masters)
        return f"<Redlock of {rows}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a Redlock client cannot be pickled or copied, its connections belong to one process; "
            "make one in each process from the same settings"
        )

    __copy__ = __reduce__

    def __deepcopy__(self, memo: Any) -> NoReturn:
        self.__reduce__()


def _make_ears(
    options: Sequence[MasterOptions], master_timeout_ns: int, connect_timeout_ns: int
) -> Subscriber:
    """What hears masters tell of releases. (No method: it must not keep the client.)"""
    ears = Subscriber(options, master_timeout_ns, connect_timeout_ns, draw_jitter)
    ears.fleet.ask = partial(ask, wake=ref(ears))
    return ears
