"""A chosen token's lock on one server takes its deadline from a SET of the user's client."""

from support.world import MS

from redlock_fast._locking import chosen_token, transfer
from redlock_fast._protocol.commands import ACQUIRE
from redlock_fast._protocol.round import single_round
from redlock_fast._protocol.rules import YES
from simulation import faults, program, verbs
from simulation.world import World


@verbs.verb
def claim(client, random):
    """A drop-in tries once with a token of the program's choice, and undoes no failed SET."""
    world = client.world
    (secret,) = client.session.settings.draw(1)
    world.orphans.add(secret)
    request = program.draw_request(world, random, wait_ns=0, fence=False, **verbs.PLAIN)
    sent_ns = chosen_token.before_set(client.session, b"a", secret)
    # The simulator has no redis-py, so a round that the session does not judge stands in for it.
    yield (users_set := single_round(ACQUIRE, 1, b"a", secret, request.ttl_ms, 1))
    if users_set.verdict(0) != YES:
        return
    args = client.session, request, b"a", b"a", secret
    hold = sent_ns and chosen_token.after_set(*args, sent_ns)
    world.counts["prompt claim" if hold else "late claim"] += 1
    if hold := hold or (yield from transfer.adopt(*args)):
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
