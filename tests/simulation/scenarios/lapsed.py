"""A drop-in's lock is renewed past its deadline, and is held again only if it was never free."""

from support.world import MS

from redlock_fast._locking.request import Contract
from redlock_fast._protocol.round.rules import FOREVER
from simulation import faults, program, verbs
from simulation.scheduler import World


@verbs.verb
def acquire_as_drop_in(client, random):
    """Apply a drop-in's settings, then acquire and hold a lock.

    A client that replaces a crashed one starts without these settings. It still has them for every
    lock, because this is the scenario's only action that acquires.
    """
    client.session.settings.contract = Contract(shares_keys=True, renews_past_deadline=True)
    request = program.draw_request(client.world, random, fair=False, max_hold_ns=FOREVER)
    if lock := (yield from program.acquire(client, request, b"a")):
        client.locks.append(lock)
        # The hold may start just before the run ends, so `World.finish` must not require this call
        # to be over.
        client.current.endless = True
        yield from program.work_under(lock, (2000 if request.renew else 20) * MS)


class Lapsed(World):
    """Replies come later than the ttl, but clients keep renewing, as the drop-ins do."""

    actions = (faults.PROCESSES | faults.CONNECTIONS | faults.SERVERS) | {
        acquire_as_drop_in: 15,
        verbs.extend: 3,
        verbs.remaining: 3,
        verbs.stop_renewal: 0.5,
        verbs.release: 1,
        faults.slow_down: 8,
    }
    reaches = ("script renew", "lapsed lock that is held again", "reported loss")
    keys = (b"a",)
    ttls_ms = (300, 1000)
    lapsed = ()

    def configure(self, random):
        super().configure(random)
        self.n = random.choice([1, 1, 3])

    def check(self):
        super().check()
        confirmed = sum(not lock.is_lapsed() for lock in self.lapsed)
        self.counts["lapsed lock that is held again"] += confirmed
        self.lapsed = [lock for lock in self.locks if lock.is_lapsed()]
