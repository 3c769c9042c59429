"""Many clients wait for one lock in the servers' queue, and each of them is served."""

from collections import Counter

from support.world import MS

from redlock_fast._locking.request import BY_RETRIES
from redlock_fast._locking.waiting.position import ENTRY_MS, REFRESH_NS
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.scripts import CHANNEL, QUARANTINE_KEY, QUEUE
from simulation import faults, program, verbs
from simulation.scheduler import World

KEY = b"a"
# How long the first waiter may take from joining the queue to subscribing to release notifications.
# This covers three round trips, plus the simulated delays in scheduling its thread.
SUBSCRIBE_NS = 20 * MS


@verbs.verb
def work(client, random):
    """A worker that asks for the lock again as soon as it has released it."""
    world = client.world
    wait_ns = random.choice([FOREVER, FOREVER, 30 * MS])
    request = program.draw_request(world, random, wait_ns=wait_ns, fence=False)
    work_ns = random.choice([1, 5, 5, 20, 150]) * MS
    for _ in range(random.choice([1, 2, 8])):
        if lock := (yield from program.acquire(client, request, KEY)):
            yield from program.work_under(lock, work_ns)


class Crowd(World):
    """Clients queue for one lock. There are no faults, but waiters time out and are cancelled.

    Attributes:
        most_idle_ns: how long the lock may be free while a client waits.
        most_passes: how often one client may get the lock while another stays in the queue.
        idle_since: since when each client has been waiting for the free lock.
        passes: for each entry in the queue, the grants to each client since it was added.
        seen_ns: for each entry, the time of the first of those grants.
    """

    actions = {work: 10, verbs.cancel: 2}  # noqa: RUF012
    reaches = ("script join", "script leave", "hand-over")
    length = 20
    pauses_ms = (0, 1, 5, 60)
    keys = (KEY,)
    ttls_ms = (1000,)
    most_idle_ns = 50 * MS
    most_passes = 3

    def configure(self, random):
        super().configure(random)
        self.processes = random.randint(2, 6)
        self.slowest_ns = random.choice([MS // 10, MS])
        self.retry_delay_ns = 200 * MS
        self.acl = "all"
        self.message_loss = 0
        self.idle_since = {}
        self.passes = {}
        self.seen_ns = {}

    def check(self):
        super().check()
        for client, since_ns in self.idle_since.items():
            if self.now - since_ns > self.most_idle_ns:
                self.fail(f"{client.name} waits while the lock is free")
        waiting = [each for each in self.clients if each.running and each.session.queues.waiting]
        free = all(self.is_free(server) for server in self.servers)
        self.idle_since = {each: self.idle_since.get(each, self.now) for each in waiting if free}

    def is_free(self, server):
        keys = [KEY, QUARANTINE_KEY]
        return not any(server.get(key, server.now()) for key in keys)

    def granted(self, lock, since_ns):
        handed_over = (
            self.history and self.history[-1].hold.acquire_round is lock.hold.acquire_round
        )
        super().granted(lock, since_ns)
        self.idle_since.clear()
        queues = [set(server.get(KEY + QUEUE, server.now()) or ()) for server in self.servers]
        # A client's ID is the end of a token that it has drawn, which `client.tokens` records.
        # Bytes 19:39 of a queue entry are the last 20 digits of that ID.
        ours = {token[-20:] for token in lock.client.tokens}
        others = [entry for entry in set.intersection(*queues) if entry[19:39] not in ours]
        self.passes = {entry: self.passes.get(entry, Counter()) for entry in others}
        self.seen_ns = {entry: self.seen_ns.get(entry, self.now) for entry in others}
        # A client outside the queue learns that others wait only when its release is published to
        # a subscriber. While there is none, do not count its overtaking, for up to `SUBSCRIBE_NS`.
        # A fair caller asks the servers for their queue, so it always knows.
        is_queued = any(entry[19:39] in ours for entry in set.union(*queues))
        has_subscriber = any(server.channels.get(KEY + CHANNEL) for server in self.servers)
        may_know = lock.hold.request.fair or is_queued or has_subscriber
        for entry, passes in () if handed_over else self.passes.items():
            if not may_know and self.now - self.seen_ns[entry] < SUBSCRIBE_NS:
                continue
            passes[lock.client] += 1
            if passes[lock.client] > self.most_passes:
                self.fail(f"{lock.client.name} keeps passing a client in the queue")


class FailingCrowd(Crowd):
    """Adds lost messages, waiters that die or pause, and flushed servers.

    A fault may leave the lock idle until a stale queue entry expires and the next waiter notices.
    """

    actions = Crowd.actions | {
        work: 16,
        verbs.close: 1,
        faults.crash: 3,
        faults.stop: 1,
        faults.cut: 1,
        faults.flush_queues: 2,
        faults.flush_scripts: 1,
        faults.flush_all: 0.5,
    }
    reaches = ("lost message", "dead waiter", "flushed queue")
    length = 30
    guarded = True
    most_idle_ns = ENTRY_MS * MS + REFRESH_NS + 100 * MS
    most_passes = FOREVER  # clients may overtake a dead waiter's entry any number of times

    def configure(self, random):
        super().configure(random)
        self.message_loss = random.choice([0, 0.1, 0.5, 1])

    def count_action(self, name, who):
        super().count_action(name, who)
        # The affected client may just have refreshed its queue entry, which then holds up the
        # others until it expires. So measure the lock's idle time from now.
        if name in ("crash", "stop", "close"):
            self.idle_since.clear()


@verbs.verb
def brief_work(client, random):
    """A worker that takes the lock repeatedly, and mostly holds it for two round trips or less."""
    wait_ns = random.choice(client.world.waits_ns)
    request = program.draw_request(client.world, random, wait_ns=wait_ns)
    for _ in range(random.choice([2, 12])):
        if lock := (yield from program.acquire(client, request, KEY)):
            work_ns = random.choice([0, 0, 1, 1, 3, 20]) * MS
            yield from program.work_under(lock, work_ns, random.random() < 0.8)


class HotLock(Crowd):
    """One lock on one distant server, which each client holds only briefly.

    Under these conditions, the second client in the queue tries to acquire before it is notified of
    a release, which shortens the time for which the lock is idle.
    """

    actions = {brief_work: 10, verbs.cancel: 2}  # noqa: RUF012
    reaches = ("second in the queue",)
    pauses_ms = (0, 1, 5, 20)
    length = 12
    waits_ns = (FOREVER,)  # no timeouts, because a wait's last attempt may jump the queue

    def configure(self, random):
        super().configure(random)
        self.n = 1
        self.processes = random.randint(4, 8)
        self.slowest_ns = random.choice([1, 2]) * MS

    def latency(self):
        return (self.slowest_ns + super().latency()) // 2

    def latency_of(self, link):
        """Make commands as slow as notifications, or a near client could overtake a waiter."""
        return self.latency()


class FailingHotLock(HotLock, FailingCrowd):
    """`HotLock` with the faults of `FailingCrowd`."""

    actions = FailingCrowd.actions | {work: 2, brief_work: 20}
    length = 24
    waits_ns = (FOREVER, FOREVER, BY_RETRIES, 30 * MS)
