"""Holds a client's settings and its `Session`, which is replaced after a fork or on reopening."""

# Compiled by Cython, with the C types of lifecycle.pxd.

from collections.abc import Callable, Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, Self, SupportsIndex

from redlock_fast._api import arguments
from redlock_fast._api.arguments import Milliseconds
from redlock_fast._api.lock import BaseLock
from redlock_fast._api.signatures import CONSTRUCTOR, UNSET
from redlock_fast._api.worker_exit import watch_worker_exit
from redlock_fast._config.masters import MasterOptions, MasterSpec, parse_masters
from redlock_fast._locking import batch
from redlock_fast._locking.label import check_owner, owner_field
from redlock_fast._locking.plan import Plan
from redlock_fast._locking.request import MAIN_API, Settings
from redlock_fast._locking.session import Session
from redlock_fast._locking.traces import Traces
from redlock_fast._platform.clock import wall_us
from redlock_fast._platform.entropy import draw_jitter, draw_tokens
from redlock_fast._platform.forks import close_in_child, generation
from redlock_fast._protocol.engine.engine import Engine
from redlock_fast._protocol.round.rules import MAX_MS, NS_PER_MS
from redlock_fast._protocol.timeouts import Timeouts


def _timeouts(master: Milliseconds | Timeouts | None, connect: Milliseconds | None) -> Timeouts:
    """Validate both timeouts into a `Timeouts`. Drop-ins pass a ready-made one as `master`."""
    if isinstance(master, Timeouts):
        return master
    connect_ms = None
    if connect is not None:
        connect_ms = arguments.milliseconds("connect_timeout", connect, least=1)
    if master is None:
        timeouts = Timeouts.adaptive(connect_ms)
    else:
        reply_ms = arguments.milliseconds("master_timeout", master, least=1)
        timeouts = Timeouts.fixed(reply_ms, connect_ms)
    timeouts.has_connect_timeout = connect is not None
    return timeouts


class ClientLifecycle:
    """The part of a client that owns its `Session`. Arguments: see `redlock_fast.Redlock`."""

    __signature__ = CONSTRUCTOR
    _rf_contract = MAIN_API  # the drop-ins' clients have another

    _session: Session
    _settings: Settings
    _lock_type: type[BaseLock]
    _group_type: Any
    _options: Sequence[MasterOptions]
    _process: int  # the fork generation that has created `_session`; 0: the constructor has raised
    # Sessions of parent processes, kept alive because a fork may happen during a call on one.
    _inherited: list[Session]
    # Maps a closed session to the temporary `session` that releases its locks, and a `users` count.
    _late: dict[Session, SimpleNamespace]
    _timeouts: Timeouts
    _owner: bool | str
    _prefix: bytes
    _confirm: bool
    _keep_gil: bool
    _entries: int  # the number of open `with client:` blocks
    # The arguments of the quarantine's script; see `Quarantine`.
    _quarantine: tuple[bytes, bytes, bytes] | None
    _fence_from_clock: bool

    def __init__(
        self,
        masters: MasterSpec | Sequence[MasterSpec] = UNSET,
        *,
        retries: SupportsIndex = 3,
        retry_delay: Milliseconds = 200,
        clock_drift_factor: float = 0.01,
        master_timeout: Milliseconds | None = None,
        connect_timeout: Milliseconds | None = None,
        confirm_release: bool = True,
        quarantine: bool = False,
        max_ttl: Milliseconds = 60_000,
        fence_from_clock: bool = False,
        keep_gil: bool = True,
        owner: bool | str | None = False,
        prefix: str | bytes = "",
    ) -> None:
        if masters is UNSET:
            raise TypeError('the argument masters is missing: write Redlock("redis://HOST:6379")')
        self._options = parse_masters(masters)
        timeouts = _timeouts(master_timeout, connect_timeout)
        self._timeouts = (
            timeouts.for_each_round() if self._rf_contract.patience_per_round else timeouts
        )
        max_ttl_ms = arguments.milliseconds("max_ttl", max_ttl, least=1)
        self._fence_from_clock = arguments.flag("fence_from_clock", fence_from_clock)
        count_from = b"0" if fence_from_clock else b""
        self._quarantine = None
        if arguments.flag("quarantine", quarantine):
            lasts_ms = max_ttl_ms + max_ttl_ms // 10  # add 10% for clock drift
            self._quarantine = b"%d" % max_ttl_ms, b"%d" % lasts_ms, count_from
        self._settings = Settings(
            retries=arguments.count("retries", retries),
            retry_delay_ns=arguments.milliseconds("retry_delay", retry_delay) * NS_PER_MS,
            drift_factor=arguments.drift_factor(clock_drift_factor),
            draw=draw_tokens,
            jitter=draw_jitter,
            max_ttl_ms=max_ttl_ms if quarantine else MAX_MS,
            contract=self._rf_contract,
        )
        self._confirm = arguments.flag("confirm_release", confirm_release)
        self._keep_gil = arguments.flag("keep_gil", keep_gil)
        self._owner = check_owner(owner)
        self._prefix = arguments.key_prefix(prefix)
        self._inherited = []
        self._late = {}
        self._set_up(False)

    def __del__(self) -> None:
        if self._has_own_session():
            driver: Any = self._session.driver
            driver.leave_queues(self._session)
        if (mixins_finalizer := getattr(super(), "__del__", None)) is not None:
            mixins_finalizer()

    def _set_up(self, closed: bool, previous: Session | None = None) -> None:
        """Create the engine, driver and session, which last until a fork or `close`.

        Args:
            previous: the session to replace, whose counters carry over within a process. If another
                thread has replaced it meanwhile, nothing is changed.
        """
        process = generation()
        session = self._new_session(self._options, self._timeouts, closed)
        if self._session is not None and self._session.recorder.traces is not None:
            session.recorder.traces = Traces(self._session.recorder.traces.trace)
        if previous is not None:
            if previous is not self._session:
                return
            if process == self._process:
                session.engine.counters = previous.engine.counters
            else:
                self._inherited.append(previous)
        # Atomic: no Python code runs between the check of `previous` and the end of this method.
        self._keep_driver(session.driver)
        self._process = process
        self._session = session

    def _new_session(
        self, options: Sequence[MasterOptions], timeouts: Timeouts, closed: bool
    ) -> Session:
        engine = Engine(options, timeouts, draw_jitter, self._quarantine)
        driver = self._make_driver(engine)
        session = Session(engine, self._settings, driver, wall_us)
        if closed:
            session.stop_at_once()
        session.label_suffix = owner_field(self._owner)
        driver.serve(session)
        close_in_child(driver)
        watch_worker_exit(session)
        return session

    def _make_driver(self, engine: Engine) -> Any:
        """Create the facade's driver: for threads or for asyncio."""
        raise NotImplementedError

    def _keep_driver(self, driver: Any) -> None:
        """Set `_driver`, `_lock_type` and `_group_type`."""
        raise NotImplementedError

    def _enter(self) -> None:
        """Enter a `with client:` block. A closed client is reopened."""
        session = self._current()
        while session.closed:
            self._set_up(False, session)
            session = self._current()
        self._entries += 1

    def _count_exit(self) -> bool:
        """Exit a `with client:` block. Return True if it was the last, so the client must close."""
        self._entries = max(self._entries - 1, 0)
        return not self._entries

    def _retarget(
        self, options: Sequence[MasterOptions], timeouts: Timeouts, closed: bool
    ) -> tuple[Sequence[MasterOptions], Timeouts]:
        """Switch to other masters, for `testing.redirect`. Return the old options and timeouts."""
        previous = self._options, self._timeouts
        self._options, self._timeouts = options, timeouts
        self._set_up(closed)
        return previous

    def _set_tracer(self, trace: Callable[..., object]) -> None:
        """Report acquire calls and ended locks to the callback `trace`; see `traces`."""
        self._current().recorder.traces = Traces(trace)

    def _current(self) -> Session:
        """Return this process's session. A forked child's first call creates it."""
        # Threads that make the first call together do not wait for each other; one session is kept.
        while self._session is not None and not self._has_own_session():
            self._set_up(self._session.closed, self._session)
        return self._session

    def _session_now(self) -> Session:
        """Return `_current()`, which only compiled code can call."""
        return self._current()

    def _has_own_session(self) -> bool:
        """Whether this process has created `_session`. Otherwise it has nothing to clean up."""
        return generation() == self._process

    def _client_per_master(self) -> list[Self]:
        """Return a single-master client for each master, with this client's quarantine settings.

        Raises:
            ValueError: this client has no quarantine.
        """
        if self._quarantine is None:
            raise ValueError("enroll() is for clients with quarantine=True")
        timeouts: Any = self._timeouts
        if not timeouts.patience_ns:
            longest_ms = max(timeouts.slow_ns, timeouts.connect_ns) // NS_PER_MS
            timeouts = Timeouts.fixed(longest_ms, longest_ms)
        clients = []
        options: Any  # `MasterOptions`, which the constructor accepts in place of a URL
        for options in self._options:
            client = type(self).__new__(type(self))
            ClientLifecycle.__init__(  # a subclass may have another constructor
                client,
                replace(options, enrolling=True),
                master_timeout=timeouts,
                quarantine=True,
                max_ttl=self._settings.max_ttl_ms,
                fence_from_clock=self._fence_from_clock,
            )
            clients.append(client)
        return clients

    def _plan_late_release(self, locks: list[BaseLock]) -> tuple[Any, Plan[list[bool]]]:
        """Plan the release of the locks of a block that exits after the client was closed.

        The caller must call `_end_late_release` afterwards.

        Returns:
            A temporary session, shared by all such blocks, and the plan to run on its driver.
        """
        closed = locks[0]._session
        options = [master.options for master in closed.engine.topology.masters]
        plan = batch.release_many(closed, [lock._hold for lock in locks], True)
        # Other threads may add or remove the entry while the session is being created.
        while (late := self._late.get(closed)) is None:
            session = self._new_session(options, closed.engine.timeouts, False)
            self._late.setdefault(closed, SimpleNamespace(session=session, users=0))
        late.users += 1
        return late.session, plan

    def _end_late_release(self, locks: list[BaseLock]) -> bool:
        """Stop using the temporary session. Return True if it is now unused and must be closed."""
        late = self._late[locks[0]._session]
        late.users -= 1
        if not late.users:
            del self._late[locks[0]._session]
        return not late.users
