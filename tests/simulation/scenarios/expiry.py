"""No command may end a key before the deadline that its holder sees."""

from support.world import MS

from simulation import faults, program, verbs
from simulation.scheduler import World


class Expiry(World):
    """One lock is extended and renewed with varying ttls and limits, while commands arrive late."""

    actions = faults.CONNECTIONS | {
        verbs.acquire: 8,
        verbs.extend: 10,
        verbs.start_renewal: 5,
        verbs.stop_renewal: 1,
        verbs.remaining: 1,
        verbs.release: 1,
        faults.slow_down: 8,
        faults.hold_the_gil: 1,
        faults.hang: 2,
        faults.flush_scripts: 1,
        faults.evict_script: 5,
    }
    reaches = ("error NOSCRIPT", "connection that survives CLIENT KILL")
    keys = (b"a",)
    ttls_ms = (300, 1000, 5000)

    def configure(self, random):
        super().configure(random)
        self.n = random.choice([1, 1, 3])
        self.processes = random.choice([1, 1, 2])
        self.kill = random.choice(["works", "refused", "proxy"])


@verbs.verb
def outlast_max_hold(client, random):
    """Shortly before `max_hold` ends its lock, the holder asks for more time."""
    world = client.world
    max_hold_ns = random.randint(1100, 1600) * MS
    request = program.draw_request(world, random, wait_ns=0, renew=True, max_hold_ns=max_hold_ns)
    if lock := (yield from program.acquire(client, request, b"a")):
        client.locks.append(lock)
        yield from program.sleep(client, max_hold_ns - random.randrange(700 * MS))
        if random.random() < 0.5:
            yield from verbs.extend_locks([lock], None)
        elif lock.is_held():
            lock.watch(True, max_hold_ns)
        yield from program.work_under(lock, 700 * MS)


class MaxHold(Expiry):
    """A holder asks for more time while one of its last renewals may still be in flight.

    Those renewals have a shortened ttl, so that the key expires at `max_hold`. One that arrives
    late must not make the key expire before the holder's new deadline.
    """

    actions = dict.fromkeys([outlast_max_hold, faults.slow_down], 10) | {faults.hold_the_gil: 0.3}
    reaches = ()
    pauses_ms = (60, 300)
    ttls_ms = (1000,)
