"""Callers get the right error: never `NoQuorum` when healthy, nor `NotAcquired` in an outage."""

from collections import Counter

from support.world import BY_SHA, BY_TEXT, MS

from redlock_fast._locking import batch
from redlock_fast._locking.kinds.group import acquire_all
from redlock_fast._locking.kinds.readers import acquire_read
from redlock_fast._locking.kinds.semaphore import acquire_permit
from redlock_fast._locking.request import BY_RETRIES, READER
from redlock_fast._locking.waiting.position import REFRESH_NS
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.scripts import MAX_ENTRIES, QUARANTINE_KEY, QUEUE
from simulation import program, verbs
from simulation.scenarios import kinds

KINDS = ("plain", "fair", "reader", "permit", "group")


def block(client, kind, wait_ns, work_ns, confirm=True):
    """One with-block on the name "a", or on the semaphore. Returns whether its body ran."""
    request = program.Request(5000, wait_ns, renew=True, fair=kind in ("fair", "reader"))
    if kind == "reader":
        locks = yield from kinds.enter(client, acquire_read, request.of_kind(READER), b"a", b"a")
    elif kind == "permit":
        limit = client.world.limit
        locks = yield from kinds.enter(client, acquire_permit, request, b"s", b"s", limit)
    elif kind == "group":
        locks = yield from kinds.enter(client, acquire_all, request, {b"a": b"a", b"b": b"b"})
    else:
        locks = [lock] if (lock := (yield from program.acquire(client, request, b"a"))) else []
    if len(locks) == 1:
        yield from program.work_under(locks[0], work_ns, confirm)
    elif locks:
        yield from program.sleep(client, work_ns)
        yield from batch.release_many(client.session, [lock.hold for lock in locks], confirm)
    return bool(locks)


@verbs.verb
def worker(client, random):
    """A caller that asks again as soon as it has released."""
    options = random.choice(KINDS), FOREVER, random.choice([20, 60]) * MS, random.random() < 0.5
    for _ in range(random.choice([1, 1, 25])):
        yield from block(client, *options)


@verbs.verb
def brief_call(client, random):
    """A caller whose `wait` is so short that it may end while a command is in flight."""
    wait_ns = random.choice([0, BY_RETRIES, random.randrange(2 * MS, 60 * MS)])
    return block(client, random.choice(KINDS), wait_ns, MS)


class Healthy(kinds.Kinds):
    """Without faults, no call raises `NoQuorum`, no failure is logged, and no waiter starves.

    Attributes:
        waits: maps each caller that waits without a time limit to its client, its keys, how often
            any other caller may overtake it on one key, and how often each has done so.
    """

    actions = {worker: 1, brief_call: 3}  # noqa: RUF012
    reaches = ("refusals", "script join", "two readers", "full semaphore")
    length = 24
    pauses_ms = (0, 1, 5, 60)
    # How often a caller may overtake a waiter. A client learns of waiters from the reply to a
    # release, and may see that only at its next release. It may then still join the queue just
    # ahead of the waiter.
    most_passes = 4

    def configure(self, random):
        super().configure(random)
        self.processes = random.randint(2, 5)
        self.slowest_ns = random.choice([MS // 10, MS, 5 * MS])
        self.acl = "all"
        self.message_loss = 0
        self.waits = {}

    def make_servers(self, random):
        servers = super().make_servers(random)
        max_entries = random.choice([2, MAX_ENTRIES, MAX_ENTRIES])
        for server in servers:
            server.max_entries = max_entries
        # A client that does not fit in the server's queue may be overtaken until it resends its
        # entry, after `REFRESH_NS`. Allow one more pass for each 20 ms, a `worker`'s shortest hold.
        if max_entries < 2 * self.processes:  # a client's readers have an entry of their own
            self.most_passes += REFRESH_NS // (20 * MS)
        return servers

    def check(self):
        super().check()
        for client in self.clients:
            for _, outcome, *_ in client.engine.events:
                self.fail(f"{client.name} logs a healthy server: {outcome}")

    def no_quorum(self, client, error):
        self.fail(f"{client.name} is told of an outage: {error}")

    def asks(self, client, keys, request):
        super().asks(client, keys, request)
        if request.wait_ns == FOREVER:
            turns = (1 + client.session.queues.waiting) * len(keys)
            self.waits[client.current] = client, keys, self.most_passes * turns, Counter()

    def granted(self, lock, since_ns):
        handed_over = (
            self.history and self.history[-1].hold.acquire_round is lock.hold.acquire_round
        )
        super().granted(lock, since_ns)
        caller = lock.client.current
        self.waits.pop(caller, None)
        for waiter, (client, keys, most, passes) in self.waits.items():
            if waiter in client.calls and lock.hold.key in keys and not handed_over:
                passes[caller, lock.hold.key] += 1
                if passes[caller, lock.hold.key] > most:
                    self.fail(f"a caller of {lock.client.name} keeps passing one of {client.name}")


def refuse_writes(server, error):
    def script(words):
        name = BY_SHA.get(words[1]) or BY_TEXT.get(words[1])
        return error if name in ("join", "share", "guarded share", "guarded set") else None

    server.answers = {"SET": error, "script": script}


class Outage(kinds.Kinds):
    """A majority of servers fails until the end. No lock is held, so `NotAcquired` would be wrong.

    The exception is a fair caller or reader with `wait=0` that finds a waiter ahead of it. It sends
    no write, so it cannot tell that servers refuse writes.

    Attributes:
        requests: the latest request of each caller, and its time.
        queued_ns: the last time at which any server's wait queue had an entry.
        writer_queued_ns: the same, but counting only entries that are not readers'.
    """

    actions = {worker: 1, brief_call: 6}  # noqa: RUF012
    reaches = ("no quorum", "error QUARANTINED", "error OOM", "error READONLY")
    length = 20
    ttls_ms = (5000,)

    def configure(self, random):
        super().configure(random)
        self.outage = random.choice(["down", "hung", "quarantine", "OOM", "READONLY"])
        self.guarded = self.outage == "quarantine"
        self.requests = {}
        self.queued_ns = self.writer_queued_ns = -1

    def make_servers(self, random):
        servers = super().make_servers(random)
        for server in servers[: random.randint(self.n // 2 + 1, self.n)]:
            server.up, server.stopped = self.outage != "down", self.outage == "hung"
            if self.outage == "quarantine":
                server.keys[QUARANTINE_KEY] = (b"1", server.now() + 10_000 * MS)
            elif self.outage in ("OOM", "READONLY"):
                refuse_writes(server, b"-%s x\r\n" % self.outage.encode())
        return servers

    def check(self):
        super().check()
        queues = [server.get(b"a" + QUEUE, server.now()) or () for server in self.servers]
        if any(entry.endswith(b"1") for queue in queues for entry in queue):
            self.writer_queued_ns = self.now
        if any(queues):
            self.queued_ns = self.now

    def asks(self, client, keys, request):
        super().asks(client, keys, request)
        self.requests[client.current] = request, self.now

    def refused(self, client, keys):
        request, since_ns = self.requests[client.current]
        queued_ns = self.writer_queued_ns if request.kind.shared else self.queued_ns
        is_behind = request.fair and request.wait_ns == 0 and queued_ns >= since_ns
        if self.outage and not (is_behind and self.outage in ("OOM", "READONLY")):
            self.fail(f"{client.name} takes an outage for contention: {self.outage}")

    def finish(self):
        self.run(3500 * MS)
        self.outage = ""
        for server in self.servers:
            server.up, server.answers = True, {}
            server.resume()
        super().finish()
