"""One simulation run: its clients, its servers, and its event queue."""

import heapq
import inspect
import itertools
from collections import Counter
from random import Random

from support.world import MS, make_engine

from redlock_fast._locking.hold import HELD, LOST
from redlock_fast._locking.request import BY_RETRIES, Request
from redlock_fast._platform import step_log
from redlock_fast._protocol.timeouts import Timeouts
from simulation import invariants, program
from simulation.client import Client
from simulation.server import Server, tokens_in

OPTIONS = [name for name, _ in inspect.getmembers(Request, inspect.isgetsetdescriptor)]


class Broken(AssertionError):
    """An invariant does not hold."""


class World:
    """The base class of scenarios, which set `actions` and override what they need.

    Args:
        settings: attributes that override the random choices of `configure`.

    Attributes:
        actions: maps each action, a function of the world and a `Random`, to its weight.
        cancel_share: the share of calls that are cancelled within their first round trips.
        reaches: events in `counts` that must occur within the scenario's first seeds.
            test_simulation.py checks this, to show that the scenario reaches its intended states.
        keys: the names that clients compete for. Only their locks are checked after each event.
        now: the true time, in ns.
        counts: how often each action and named event has occurred.
        options: the fields of `Request` that locks were granted with, as (name, value).
        locks: the locks on `keys` that have not ended.
        history: all locks on `keys` so far.
        fences: for each name, when each fencing token was issued.
        repeatable: tokens for which a server may get more than one SET.
        orphans: tokens whose keys no client has to delete.
        askers: how many calls have tried to acquire each key.
        stored: the keys that any server has set.
        story: the event log, or None to keep none. With `verbose`, it includes every command, and
            the clients' log of steps.
        actor: the client, or the call of a client, that is running.
    """

    actions = None
    reaches = ()
    cancel_share = 0.1
    length = 60  # actions in one run
    pauses_ms = (0, 0, 1, 5, 60, 300)
    keys = (b"a", b"b")
    ttls_ms = (300, 1000, 5000, 60_000)
    # Whether clients use a quarantine: a server that may have lost keys grants no lock until those
    # keys would have expired.
    guarded = False
    wake_ns = 0  # a client's delay in reacting to received bytes or to an overdue timer
    story = None
    verbose = False
    actor = ""

    def __init__(self, seed, **settings):
        random = Random(seed)
        self.configure(random)
        vars(self).update(settings)
        self.max_ttl_ms = max(self.ttls_ms)
        self.quarantine = None
        if self.guarded:
            count_from = b"0" if self.fence_from_clock else b""
            self.quarantine = b"%d" % self.max_ttl_ms, b"%d" % (self.max_ttl_ms * 1.1), count_from
        self.random = Random(random.random())
        self.now = 0
        self._events = []
        self._order = itertools.count()
        self.serials = itertools.count(1)
        self.counts = Counter()
        self.options = set()
        self.locks, self.history = [], []
        self._of_drop_ins = []  # locks of drop-in clients, which do not delete a lost lock's keys
        self.fences = {}
        self.repeatable, self.orphans = set(), set()
        self.askers, self.stored = Counter(), set()
        step_log.divert(self.note_step if self.verbose else None)
        self.servers = self.make_servers(random)
        self.clients = [Client(self, name, random) for name in "ABCDEFGH"[: self.processes]]
        for client in self.clients:
            client.turn()

    @staticmethod
    def judge_totals(counts):
        """Return which rare event is too frequent in the summed `counts` of many runs, or ""."""
        return ""

    def configure(self, random):
        """Choose the run's settings at random."""
        self.n = random.choice([1, 3, 3, 3, 5])
        self.processes = random.choice([2, 2, 3])
        self.slowest_ns = random.choice([MS // 10, MS, 10 * MS])  # the maximum one-way latency
        self.retry_delay_ns = random.choice([20, 200]) * MS
        # Whether CLIENT KILL works, is denied by the ACL, or finds no connection because of a
        # proxy.
        self.kill = random.choice(["works"] * 4 + ["refused", "proxy"])
        self.acl = random.choice(["all"] * 8 + ["no queue", "no channels"])
        self.message_loss = random.choice([0, 0.1, 0.5])
        self.preemption = random.choice([0, 0.2])  # the probability that a call's step is delayed
        self.fence_from_clock = random.random() < 0.5
        drop_in = Timeouts.adaptive(None, 1000).for_each_round()
        self.timeouts = random.choice([Timeouts.fixed(50, 200), Timeouts.adaptive(), drop_in])

    # -- the topology

    def make_servers(self, random):
        return [Server(self, i, random) for i in range(self.n)]

    def make_engine(self, client):
        jitter = client.random.random
        return make_engine(
            self.n, timeouts=self.timeouts, jitter=jitter, quarantine=self.quarantine
        )

    def servers_of(self, key):
        """Return, for each master, the server that is currently responsible for this key."""
        return self.servers

    def connections_due(self, client, now):
        """Yield each connection that needs a socket, with the server that it leads to."""
        for master in client.engine.topology.nodes:
            for spare in (False, True):
                while master.due_ns(spare) <= now:
                    connection = master.spare if spare else master.connection
                    connection = connection or master.connect(spare, now)
                    connection.next_address(master.locator, now)
                    yield connection, self.servers[master.index]

    def latency(self):
        return int(self.random.uniform(MS // 20, self.slowest_ns))

    def latency_of(self, link):
        """Return a random one-way latency. Which server is furthest depends on the client."""
        return self.latency() // (1 + (link.server.index + link.client.zone) % 3)

    def replace(self, client, random):
        """Start a new client in place of one that has ended."""
        successor = Client(self, client.name + "'", random)
        self.clients[self.clients.index(client)] = successor
        successor.turn()

    # -- time

    def at(self, when, function, *args):
        heapq.heappush(self._events, (when, next(self._order), function, args))

    def switch_ns(self, since_ns):
        """Return how long announced failovers may have delayed a call that began at `since_ns`."""
        return 0

    def later(self, delay_ns, function, *args):
        self.at(self.now + delay_ns, function, *args)

    def run(self, ns):
        """Advance the time by `ns`, checking the invariants after each event (one "step")."""
        until = self.now + ns
        while self._events and self._events[0][0] <= until:
            self.now, _, function, args = heapq.heappop(self._events)
            function(*args)
            self.counts["steps"] += 1
            self.check()
        self.now = until
        self.check()

    # -- invariants

    def check(self):
        """Called after every event."""
        invariants.check_locks(self)

    def conflict(self, lock, other):
        """Must these two never be held at the same time?"""
        return lock.name == other.name

    def granted(self, lock, since_ns):
        """Called with every new lock."""
        request = lock.hold.request
        self.counts["locks"] += 1
        if lock.hold.key != lock.hold.name:
            self.fail(f"a caller that asks for {lock.hold.name} gets the key {lock.hold.key}")
        if lock.client.session.settings.contract.shares_keys:
            self._of_drop_ins.append(lock.hold)
        if lock.hold.key in self.keys:
            self.note(f"{lock.client.name} has {lock.name}: {request!r}")
            self.options.update((name, getattr(request, name)) for name in OPTIONS)
            self.locks.append(lock)
            self.history.append(lock)
        if request.fence and lock.protected:
            self.counts["fences"] += 1
            invariants.check_fence(self, lock, since_ns)

    def asks(self, client, keys, request):
        """Called when the current caller of a client begins to acquire any or all of these keys."""
        self.askers.update(keys)

    def sends(self, link, data):
        """Called with all bytes that a client sends, except those of its subscriber."""

    def refused(self, client, keys):
        """Called when an acquire call raises `NotAcquired` or returns None."""
        self.counts["refusals"] += 1
        if not any(self.askers[key] > 1 or key in self.stored for key in keys):
            self.fail(f"{client.name} is refused a name that no other caller has held or tried")

    def no_quorum(self, client, error):
        """Called when any call raises `NoQuorum`."""
        self.counts["no quorum"] += 1

    def finish(self):
        """Let the faults end, release all locks, and check that nothing is left."""
        self.run(10_000 * MS)
        for client in self.clients:
            self._await_calls(client)
        self.note("all locks are released")
        for client in self.clients:
            # Remove the added latency, or the final releases could keep timing out.
            for link in client.links.values():
                link.slow_ns = 0
            for lock in client.locks:
                if lock.hold.state is HELD:
                    client.start(program.release(lock))
            client.turn()
        self._serve_waiters()
        # Without CLIENT KILL, a broken connection's SET can run after its delete. Callers then wait
        # until that key expires (docs/reference/permissions.md).
        if self.kill != "works" and any(map(self._waits_for_stored_key, self.clients)):
            self.run(max(self.ttls_ms) * MS)
            self._serve_waiters()
        self.run(4000 * MS)
        self._note_orphans_of_drop_ins()
        for client in self.clients:
            invariants.check_client_at_rest(self, client)
        for server in self.servers:
            invariants.check_server_at_rest(self, server)

    def _await_calls(self, client):
        """Check that calls with a time limit have ended. A just-resumed client gets more time."""
        overtime_ns = program.overtime_ns(client, Request(1000, BY_RETRIES), self.now)
        limit_ns = client.resumed_ns + overtime_ns
        while any(not call.endless and call is not client.background for call in client.calls):
            if client.now() > limit_ns:
                self.fail(f"a call of {client.name} does not end")
            self.run(100 * MS)

    def _serve_waiters(self):
        """Run until no more locks are granted.

        Keys that no client will delete, as after a crash, are removed here, so that the remaining
        waiters need not wait for them to expire.
        """
        self.locks = [lock for lock in self.locks if lock.client.connected]
        granted = None
        while granted != (granted := self.counts["locks"]):
            self._note_orphans_of_drop_ins()
            for server in self.servers:
                for key in list(server.keys):
                    if invariants.is_orphaned(self, server, key):
                        server.lost.update(tokens_in(server.keys.pop(key)[0]))
            self.run(6000 * MS)

    def _waits_for_stored_key(self, client):
        """Return whether the client waits for a key that too many servers have for a quorum."""
        return any(
            2 * sum(each.get(key, each.now()) is not None for each in self.servers) >= self.n
            for key in client.session.queues.servers.watches
        )

    def _note_orphans_of_drop_ins(self):
        """Add the drop-ins' lost locks to `orphans`, because their keys are left to expire."""
        lost = [hold for hold in self._of_drop_ins if hold.state is LOST]
        self.orphans.update(hold.token for hold in lost if hold.release_round is None)

    def fail(self, what):
        raise Broken(what)

    # -- the event log

    def count_action(self, name, who):
        self.counts[name] += 1
        self.note(f"{who}: {name}")

    def note(self, what):
        if self.story is not None:
            self.story.append(f"{self.now / MS:10.3f} ms  {what}")

    def note_step(self, text):
        """Add a line of the library's log of steps."""
        self.note(f"  {self.actor}: {text}")
