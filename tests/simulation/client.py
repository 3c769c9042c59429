"""The simulator's driver: moves the engine's bytes, and runs plans as threads or tasks would."""

from itertools import count
from random import Random

from support.world import DOWN, MS, finish_ended, interrupt

from redlock_fast._io.native_renewer import NativeRenewer
from redlock_fast._io.reactor.reactor import Reactor
from redlock_fast._locking.label import owner_field
from redlock_fast._locking.plan import AnyRound, Driver
from redlock_fast._locking.renewal.maintenance import maintain
from redlock_fast._locking.request import Contract, Settings
from redlock_fast._locking.session import Session
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast.errors import NoQuorum
from simulation.clock import DRIFT_FACTOR, Clock
from simulation.network import Link
from simulation.subscriber import Subscriber

# A client that takes more steps than this without time advancing is in a busy loop.
MOST_STEPS = 5000
# The simulated gap between reading the clock for `Engine.tick` and reading the sockets.
READ_NS = 20_000


class Call:
    """A simulated thread or task. It runs one plan, a generator that yields what to wait for.

    Attributes:
        name: its client and number, for the event log.
        step: the round or wait that the plan yielded last.
        then: the `Client` method that continues the call; None while the call waits for `step`.
        then_ns: when `then` is due.
        endless: the call has no time limit, so it may last as long as others hold locks.
    """

    def __init__(self, plan, name):
        self.plan = plan
        self.name = name
        self.step = self.then = None
        self.then_ns = 0
        self.begun = self.endless = False

    def due_ns(self):
        if self.then is not None:
            return self.then_ns
        if type(self.step) is Round:
            return 0 if self.step.ended else FOREVER
        if type(self.step) is AnyRound and any(round.ended for round in self.step.open):
            return 0
        return 0 if self.step.notified else self.step.until_ns


class Client(Driver):
    """A simulated process with one client of the library.

    Attributes:
        zone: determines its latency to each server.
        locks: the program's locks, which any of its callers may use.
        stopped: the whole process is paused.
        away: callers are blocked, as by a held GIL. The native renewer needs no GIL, and runs on.
        has_loop: `away` blocks only an event loop, so `background` also keeps running.
        encrypted: it uses the TLS fallback, which needs the GIL, so the native renewer is not used.
        resumed_ns: when it last resumed from `stopped` or `away`, by its own clock.
        delays: maps each latency that a fault has added to the true time when it last delays data.
        connected: False after a crash, and soon after `close`.
        background: the call that runs `maintain`, which renews locks and reports their loss.
    """

    def __init__(self, world, name, random):
        self.world = world
        self.name = name
        self.zone = ord(name[0]) - ord("A")
        self.clock = Clock(random)
        self.random = Random(random.random())
        self.subscriber = Subscriber(self)
        self.engine = world.make_engine(self)
        self.skew_us = random.randrange(world.max_ttl_ms * 1000)
        settings = Settings(2, world.retry_delay_ns, DRIFT_FACTOR, self._draw, self.random.random)
        settings.contract = Contract(shares_keys=random.random() >= 0.9)
        self.session = Session(self.engine, settings, self, self._wall_us)
        self.session.label_suffix = owner_field(self.random.choice([False, name]))
        self.native_renewer = NativeRenewer(Reactor(self.engine))
        self.native_renewer.running = True  # prevents it from starting a real thread
        self.has_loop = self.random.random() < 0.6
        self.encrypted = self.has_loop and self.random.random() < 0.5
        self.links = {}
        self.calls = []
        self.locks = []
        self.tokens = []
        self.current = self.background = None
        self.stopped = self.away = False
        self.connected = True
        self.resumed_ns = 0
        self.delays = {}
        self._upkeep_ns = FOREVER
        self._alarms = {}
        self._numbers = count(1)
        self._seen_ns = self._tick_ns = 0

    def _draw(self, number):
        tokens = [b"%040x" % next(self.world.serials) for _ in range(number)]
        self.tokens += tokens
        return tokens

    def _wall_us(self):
        # Fencing tokens are normally at least the time of day. Without `fence_from_clock`, return a
        # constant, so that they come from the servers' counters alone.
        return self.world.now // 1000 + self.skew_us if self.world.fence_from_clock else 1

    @property
    def running(self):
        return not self.stopped and not self.away

    # -- the `Driver` interface

    def now(self):
        self._seen_ns = self.clock.read(self.world.now)
        return self._seen_ns

    def caller(self):
        return self.current

    def call_at(self, due_ns):
        self._upkeep_ns = min(self._upkeep_ns, due_ns)
        self.wake_maintenance(due_ns)

    def is_stopping(self):
        # For 200 ms of every 800, ask the background work (`maintain`) to stop, as a fork does.
        return self.now() // (200 * MS) % 4 == 0

    def catch_up(self):
        seen_ns, now = self._seen_ns, self.now()
        self._tick_ns = max(seen_ns, now - READ_NS)
        for connection, link in self.links.items():
            if link.arrived and connection.state != DOWN:
                data, link.arrived = link.arrived, b""
                self.engine.feed(connection, data, len(data), now)
        self.engine.parse_fed()
        for connection, link in self.links.items():
            if link.ended and connection.state != DOWN:
                self.engine.broke(connection, "closed", "connection closed by the server", now)
        self.engine.tick(self._tick_ns)
        return True

    def renewal_handle(self, *terms):
        return None if self.encrypted else self.native_renewer.renewal_handle(*terms)

    # -- the reactor

    def turn(self):
        """Run one iteration: read replies, resume the due calls, send commands, and set timers."""
        if self.stopped or (self.away and not self.has_loop):
            return
        self.world.actor = self.name
        if self.connected:
            self.catch_up()
            self._dial(self._tick_ns)
            if not self.away:
                self.subscriber.deliver(self.now())
        now = self.now()
        due_ns = self._run_calls(now)
        if self.connected:
            self.engine.do_deferred()
            self.engine.sent(now)
            self._send()
            due_ns = min(due_ns, self.engine.next_ns())
            self._set_alarm(
                self._renew_natively, self.native_renewer.renew_due(0) or FOREVER, 5 * MS
            )
        self._set_alarm(self.turn, due_ns, self.world.wake_ns or 1000)

    def wake(self):
        """Process newly arrived bytes, after the world's wake-up delay."""
        if self.world.wake_ns:
            self._set_alarm(self.turn, 0, self.world.wake_ns)
        else:
            self.turn()

    def _dial(self, now):
        for connection in [each for each in self.links if each.state == DOWN]:
            self.links.pop(connection).close_by_client()
        for connection, server in self.world.connections_due(self, now):
            self.links[connection] = Link(self, server, connection)

    def _send(self):
        for connection, link in self.links.items():
            if connection.state != DOWN and (data := connection.take()):
                link.send(data)

    def _renew_natively(self):
        if not self.stopped and not self.session.closed:
            due_ns = self.native_renewer.renew_due(self.now())
            self._send()
            self._set_alarm(self._renew_natively, due_ns or FOREVER, 5 * MS)

    def _set_alarm(self, method, due_ns, least_ns):
        if due_ns < FOREVER // 2:
            when = max(self.clock.when(due_ns), self.world.now + least_ns)
            if when < self._alarms.get(method, FOREVER):
                self._alarms[method] = when
                self.world.at(when, self._on_alarm, method)

    def _on_alarm(self, method):
        if self._alarms.get(method) == self.world.now:
            del self._alarms[method]
            method()

    # -- calls

    def start(self, plan):
        """Have a new thread or task run a plan, from the next `turn` on."""
        call = Call(plan, f"{self.name} call {next(self._numbers)}")
        call.then = self._advance
        self.calls.append(call)
        return call

    def cancel(self, call):
        """Abort a call, like a cancelled task or a thread whose signal handler raises."""
        self.calls.remove(call)
        self.current = call
        self.world.actor = call.name
        if type(call.step) is Round:
            interrupt(self.engine, call.step)
        call.plan.close()

    def _run_calls(self, now):
        """Run the calls that are due, in random order. Return when the next one is due."""
        for _ in range(MOST_STEPS):
            upkeep_ns = FOREVER if self.background in self.calls else self._upkeep_ns
            if upkeep_ns <= now:
                self.background = self.start(self._upkeep())
            calls = [call for call in self.calls if not self.away or call is self.background]
            times = [call.due_ns() for call in calls]
            if (due_ns := min([upkeep_ns, *times])) > now:
                return due_ns
            due = [call for call, time in zip(calls, times, strict=True) if time <= now]
            call = self.current = self.random.choice(due)
            then, call.then = call.then or self._end_step, None
            self.world.actor = call.name
            then(call)
        return self.world.fail(f"{self.name} is in a busy loop")

    def _schedule(self, call, then):
        """Run `then(call)` now, or sometimes after a delay that simulates preemption."""
        if self.random.random() < self.world.preemption:
            call.then = then
            call.then_ns = self.now() + self.random.choice([0, MS // 10, 3 * MS])
        else:
            then(call)

    def _advance(self, call):
        try:
            call.step = call.plan.send(self.now() if call.begun else None)
            while call.step is None:
                call.step = call.plan.send(self.now())
        except StopIteration:
            self.calls.remove(call)
        except NoQuorum as error:
            self.calls.remove(call)
            self.world.no_quorum(self, error)
        else:
            call.begun = True
            if type(call.step) is Round:
                self._schedule(call, self._begin_round)
                # Like the real drivers, count a delayed start against the caller's `wait`.
                if call.then is not None:
                    call.step.note_request(self.now())
            elif type(call.step) is AnyRound:
                self._schedule(call, self._begin_rounds)

    def _begin_rounds(self, call):
        while call.step.new:
            call.step.open[call.step.new[0]] = None
            self.engine.start(call.step.new.pop(0), self.now())

    def _begin_round(self, call):
        self.engine.note_start(call.step)
        self.engine.start(call.step, self.now())

    def _end_step(self, call):
        if type(call.step) is Round:
            if sum(call.step.votes()) > self.engine.n:
                self.world.fail("a master votes twice")
            self.engine.finish(call.step)
            self.engine.note_end(call.step, self.clock.read(self.world.now))
        elif type(call.step) is AnyRound:
            finish_ended(self.engine, call.step)
        else:
            call.step.notified = False
        self._schedule(call, self._advance)

    def _upkeep(self):
        if self.session.closed:
            next(maintain(self.session), None)
        else:
            yield from maintain(self.session)
        self._upkeep_ns = self.session.due_ns()

    # -- shutdown

    def close(self):
        """Close the session, and end all calls."""
        self.world.actor = self.name
        self.session.stop_renewing()
        while self.calls:
            self.cancel(self.calls[0])
        self.call_at(0)

    def disconnect(self):
        """Close the sockets. Keys that were not deleted by now end with their ttl."""
        self.connected = False
        self.world.orphans.update(self.tokens)
        while self.links:
            self.links.popitem()[1].close_by_client()
