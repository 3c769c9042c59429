"""An uncontended lock is soon on every healthy server, however unequal their distances."""

from support.world import MS

from redlock_fast._locking import batch, by_token
from redlock_fast._locking.hold import RELEASED
from redlock_fast._locking.label import token_of
from redlock_fast._protocol.timeouts import Timeouts
from simulation import program, verbs
from simulation.scheduler import World

SOON_NS = 1500 * MS
MAX_DISTANCE_MS = 60  # one-way latency
NEAR_MS = 3  # a server this close finishes connecting in time to get a new client's first SET


def first_locks(world, random):
    """Acquire free locks with a new client, or with one whose idle connections were closed."""
    client = random.choice(world.clients)
    world.count_action("first_locks", client.name)
    if random.random() < 0.5:
        client.stopped = True
        client.disconnect()
        client.close()
        world.replace(client, random)
        client = next(each for each in world.clients if each.name == client.name + "'")
    else:
        for link in random.sample(list(client.links.values()), random.randint(1, world.n)):
            link.close_by_server()
            link.end_for_client()
    for _ in range(random.randint(1, 3)):
        client.start(_use_locks(client, random))
    client.turn()


def _use_locks(client, random):
    world, session = client.world, client.session
    keys = [b"job:%d" % next(world.serials) for _ in range(random.choice([1, 1, 3]))]
    if len(keys) == 1:
        lock = yield from program.acquire(
            client, program.draw_request(world, random, wait_ns=0), *keys
        )
        holds = [lock.hold]
    else:
        request = program.draw_request(world, random, wait_ns=0, **verbs.PLAIN)
        holds = yield from batch.acquire_many(session, request, keys, keys)
    if holds[0].reached != 2**world.n - 1:
        world.counts["partial grant"] += 1
        if max(world.distances_ms) <= NEAR_MS:
            world.fail(f"{keys[0].decode()} was not sent to a near server")
    is_dropped = random.random() < 0.3
    for hold in holds:
        if is_dropped:
            session.dropped(hold)
    work_ns = random.choice([SOON_NS, random.randrange(400 * MS)])
    yield from program.sleep(client, work_ns)
    for hold in holds:
        if work_ns == SOON_NS:
            _check_keys(world, hold)
        if is_dropped:
            yield from by_token.release_token(session, hold.key, token_of(hold.token))
    yield from batch.release_many(session, holds, True)
    yield from program.sleep(client, SOON_NS)
    for hold in holds:
        if any(_expiries_ns(world, hold)) or not (is_dropped or hold.state is RELEASED):
            world.fail(f"{hold.key.decode()} is not released on every server")


def _expiries_ns(world, hold):
    return [server.expiry_ns(hold.key, token_of(hold.token)) for server in world.servers]


def _check_keys(world, hold):
    expiries = _expiries_ns(world, hold)
    if min(expiries) <= world.now:
        world.fail(f"a healthy server lacks {hold.key.decode()}")
    if hold.expiry is None or not hold.expiry.sent:
        drift_ns = hold.ttl_ms * MS - world.clients[0].session.settings.lasting_ns(hold.ttl_ms)
        if max(expiries) - min(expiries) > 2 * MAX_DISTANCE_MS * MS + 2 * drift_ns:
            world.fail(f"a repair has lengthened {hold.key.decode()}")


class Distances(World):
    """No server fails, and each name has one caller."""

    actions = dict.fromkeys([first_locks], 1)
    reaches = ("partial grant",)
    length = 8
    pauses_ms = (6000,)
    ttls_ms = (5000,)
    wake_ns = MS  # react late, like an event loop, so that near servers' replies are read together

    def configure(self, random):
        super().configure(random)
        self.n = random.choice([3, 5])
        self.slowest_ns = MS
        self.acl = "all"
        self.timeouts = Timeouts.adaptive()
        self.guarded = random.random() < 0.3
        distances_ms = random.choice([[0, NEAR_MS], [0, 0, NEAR_MS, 20, MAX_DISTANCE_MS]])
        self.distances_ms = random.choices(distances_ms, k=self.n)

    def __init__(self, seed, **settings):
        super().__init__(seed, **settings)
        self.run(SOON_NS)  # let the initial clients connect

    def latency_of(self, link):
        return self.latency() + self.distances_ms[link.server.index - link.client.zone] * MS

    def no_quorum(self, client, error):
        self.fail(f"{client.name} has no quorum of healthy servers: {error}")
