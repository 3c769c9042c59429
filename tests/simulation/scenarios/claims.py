"""A chosen token's lock on one server takes its deadline from the SET, which may be sent twice."""

from support.world import MS

from redlock_fast._locking import chosen_token
from simulation import faults, program, verbs
from simulation.world import World


@verbs.verb
def claim(client, random):
    """A drop-in tries once with a token of the program's choice, and undoes no failed SET."""
    world = client.world
    (secret,) = client.session.settings.draw(1)
    world.repeatable.add(secret)
    world.orphans.add(secret)
    request = program.draw_request(world, random, wait_ns=0, fence=False, **verbs.PLAIN)
    if hold := (yield from chosen_token.claim(client.session, request, b"a", b"a", secret)):
        world.counts["prompt claim" if hold.acquire_round.creates else "late claim"] += 1
        lock = verbs.Lock(client, hold, world.now)
        yield from program.work_under(lock, random.choice([0, 100 * MS]))


class Claims(World):
    """Chosen and random tokens compete while connections break and replies are late."""

    actions = (faults.PROCESSES | faults.CONNECTIONS | faults.SERVERS) | {
        claim: 20,
        verbs.lock: 4,
        verbs.cancel: 2,
        faults.slow_down: 4,
    }
    reaches = ("prompt claim", "late claim")
    keys = (b"a",)
    ttls_ms = (300, 1000)

    def configure(self, random):
        super().configure(random)
        self.n = 1
