"""Concurrent releases or extensions, which the client merges into one script call for many keys."""

from simulation import faults, program, verbs
from simulation.scheduler import World


@verbs.verb
def burst(client, random):
    """Many callers begin in one turn of an event loop, and some are cancelled in that turn."""
    world = client.world

    def acquire(key):
        request = program.draw_request(world, random, wait_ns=0)
        if lock := (yield from program.acquire(client, request, key)):
            client.locks.append(lock)

    def cancel(call):
        yield None
        if call in client.calls:
            client.cancel(call)

    plans = [acquire(key) for key in random.sample(world.keys, 3)]
    for lock in client.locks[-6:]:
        extension = verbs.extend_locks([lock], random.choice(world.ttls_ms))
        plans.append(random.choice([program.release(lock), extension]))
    for plan in plans:
        call = client.start(plan)
        if random.random() < 0.2:
            client.start(cancel(call))


class Bursts(World):
    """Callers acquire, extend and release single locks on several names."""

    actions = faults.CONNECTIONS | faults.SERVERS | {burst: 40}
    reaches = ("script release many", "script extend many", "error NOSCRIPT")
    length = 30
    keys = (b"a", b"b", b"c", b"d", b"e", b"f")
