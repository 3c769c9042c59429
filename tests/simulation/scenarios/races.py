"""When several callers try a free lock at the same moment, exactly one gets it."""

from support.world import MS

from redlock_fast._locking import batch
from redlock_fast._locking.kinds.group import acquire_all
from redlock_fast._locking.kinds.semaphore import acquire_permit
from redlock_fast._locking.request import BY_RETRIES
from redlock_fast._protocol.timeouts import Timeouts
from simulation import program
from simulation.scenarios import kinds

RACE_NS = 4000 * MS  # the time within which every caller in a race gets its result


def race(world, random):
    """Each client asks once for a new name. The winner keeps it until all have their results."""
    key = b"job:%d" % next(world.serials)
    kind = random.choice(["plain"] * 3 + ["permit", "group"])
    wait_ns = random.choice([0, 0, BY_RETRIES])
    request = program.draw_request(world, random, wait_ns=wait_ns, renew=False)
    spread_ns = random.choice([1, MS, 5 * MS])
    winners = []

    def call(client):
        yield from program.sleep(client, random.randrange(spread_ns))
        if kind == "permit":
            options = program.Request(request.ttl_ms, wait_ns)
            locks = yield from kinds.enter(client, acquire_permit, options, key, key, 1)
        elif kind == "group":
            options = program.Request(request.ttl_ms, wait_ns)
            names = {name: name for name in (key, key + b"+")}
            locks = yield from kinds.enter(client, acquire_all, options, names)
        else:
            locks = [lock] if (lock := (yield from program.acquire(client, request, key))) else []
        if locks:
            winners.append(client)
            world.counts["retried split"] += locks[0].hold.token != client.tokens[drawn[client]]
            yield from program.sleep(client, RACE_NS)
            yield from batch.release_many(client.session, [lock.hold for lock in locks], True)

    def judge():
        # Simultaneous `lock_all` calls that do not wait may rarely all be refused
        # (docs/operations/several-servers.md). Accept that once a run; `judge_totals` bounds its
        # share. A group's default wait is its retries times their delay, which may be 0 too.
        may_fail = kind == "group" and not (request.wait_ns and world.retry_delay_ns)
        world.counts["group race"] += may_fail
        if may_fail and not winners and not world.counts["no group"]:
            world.counts["no group"] += 1
        elif len(winners) != 1:
            world.fail(f"{len(winners)} callers get a free name ({kind})")

    world.count_action("race", f"{key.decode()}, {kind}")
    drawn = {client: len(client.tokens) for client in world.clients}
    for client in world.clients:
        client.start(call(client))
        client.turn()
    world.later(RACE_NS, judge)


class Races(kinds.Kinds):
    """A minority of the servers may be down or hung. Latencies differ by client and server."""

    actions = dict.fromkeys([race], 1)
    reaches = ("retried split", "script fingerprint", "group race")
    length = 10
    pauses_ms = (1000,)
    ttls_ms = (60_000,)

    @staticmethod
    def judge_totals(counts):
        # About 1 in 6,000 has no winner. Allow 1 in 1,000, and three more for small samples.
        lost, races = counts["no group"], counts["group race"]
        if lost > 3 + races // 1000:
            return f"{lost} of {races} races of lock_all have no winner"
        return ""

    def configure(self, random):
        super().configure(random)
        self.n = random.choice([2, 3, 3, 3, 4, 5, 5])
        self.processes = random.randint(2, 5)
        self.timeouts = Timeouts.adaptive(None, 2000)
        if random.random() < 0.3:
            self.timeouts = self.timeouts.for_each_round()
        self.acl = "all"
        self.preemption = 0
        self.retry_delay_ns = random.choice([0, 200]) * MS
        far_us = random.choice([100, 1000, 5000])
        self.distances_ns = [
            [random.choice([50, far_us, random.randint(50, far_us)]) * 1000 for _ in range(self.n)]
            for _ in range(self.processes)
        ]

    def make_servers(self, random):
        servers = super().make_servers(random)
        for server in random.sample(servers, random.randint(0, (self.n - 1) // 2)):
            server.up = server.stopped = random.random() < 0.3
        return servers

    def latency_of(self, link):
        distance_ns = self.distances_ns[link.client.zone][link.server.index]
        return int(distance_ns * self.random.uniform(1, 1.1))

    def no_quorum(self, client, error):
        self.fail(f"{client.name} has no quorum of healthy servers: {error}")

    def finish(self):
        self.run(RACE_NS)
        for server in self.servers:
            server.up = True
            server.resume()
        super().finish()
