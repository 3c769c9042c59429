"""A connection breaks with extensions in flight, and the next ones do not reach that server."""

from support.world import MS

from redlock_fast._locking import transfer
from redlock_fast._locking.request import Request
from simulation import faults, program, verbs
from simulation.scenarios.expiry import Expiry
from simulation.server import Server


@faults.fault
def detour(client, server, random):
    """Delay a client's commands and end its connection. For a while, its dials then go elsewhere.

    A balancer does that if it takes a primary for dead, and chooses a replica or refuses clients.
    """
    world = client.world
    other = Server(world, server.index, random)
    other.answers = dict.fromkeys(["SET", "script"], b"-READONLY x\r\n")
    other.up = random.random() < 0.5
    begin_ns = random.choice([5, 60, 150]) * MS
    end_ns = begin_ns + random.choice([20, 100, 300]) * MS
    world.later(begin_ns, world.detours.__setitem__, (client, server), other)
    world.later(end_ns, world.detours.pop, (client, server), None)
    for link in [link for link in client.links.values() if link.server is server]:
        link.slow_ns = random.choice([700, 1500]) * MS
        world.later(begin_ns, link.end_for_client)


def _extend_for_a_while(lock, random):
    for _ in range(random.randint(1, 10)):
        yield from program.sleep(lock.client, random.choice([20, 100]) * MS)
        if lock.is_held():
            yield from verbs.extend_locks([lock], None)


@verbs.verb
def adopt_for_longer(client, random):
    """A client detaches a short lock whose token it has read, and adopts it with a longer ttl."""
    world, session = client.world, client.session
    short, long = (Request(ttl_ms, 0) for ttl_ms in world.ttls_ms)
    if not (lock := (yield from program.acquire(client, short, b"a"))):
        return
    client.locks.append(lock)
    token = session.expose(lock.hold)
    world.orphans.add(token)
    yield from _extend_for_a_while(lock, random)
    if lock.is_held() and (yield from transfer.detach(session, lock.hold)):
        since_ns = world.now
        if hold := (yield from transfer.adopt(session, long, b"a", b"a", token)):
            world.counts["adoption"] += 1
            client.locks.append(adopted := program.Lock(client, hold, since_ns, lock))
            yield from _extend_for_a_while(adopted, random)
            yield from program.work_under(adopted, 1000 * MS)


class Detours(Expiry):
    """A lost extension counts until its own server has killed it.

    Attributes:
        detours: the server that a client reaches in place of a master, by client and master.
    """

    actions = {  # noqa: RUF012
        verbs.acquire: 6,
        verbs.extend: 12,
        detour: 4,
        faults.drop_packets: 1,
        faults.hang: 1,
    }
    reaches = ("error READONLY", "connection that survives CLIENT KILL")
    pauses_ms = (0, 5, 30, 60, 150)
    ttls_ms = (1000, 5000)

    def configure(self, random):
        super().configure(random)
        self.n = random.choice([1, 3, 3])
        self.processes = 1  # a client does not know which commands another has lost
        self.detours = {}

    def connections_due(self, client, now):
        for connection, server in super().connections_due(client, now):
            yield connection, self.detours.get((client, server), server)


class AdoptionsAfterDetours(Detours):
    """A lost extension also counts for a lock that is adopted before the client returns."""

    actions = {adopt_for_longer: 2, detour: 3}  # noqa: RUF012
    reaches = ("adoption",)
    pauses_ms = (5, 60, 150, 300)

    def configure(self, random):
        super().configure(random)
        self.n = 3
