"""A token that is delivered many times has one adopter at a time."""

from collections import Counter

from support.world import MS

from redlock_fast._locking import transfer
from redlock_fast._locking.batch import first_lost
from redlock_fast._locking.hold import HELD, LOST
from redlock_fast._locking.kinds.adopter import adopt_alone, settle_claim
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast.errors import LockEnded, NotAcquired
from simulation import faults, program, verbs
from simulation.scheduler import World

KEY = b"a"


class Adopted(program.Lock):
    """The lock of an `adopted_lock` block, which `Adopters` judges together with its claim."""

    def __init__(self, client, claim, hold, since_ns, request):
        super().__init__(client, hold, since_ns)
        self.protected = False
        self.claim = program.Lock(client, claim, since_ns)
        claim.has_block = hold.has_block = True
        self.claim.watch(True, FOREVER)
        self.watch(True, request.max_hold_ns)

    def is_held(self):
        return super().is_held() and self.claim.is_held()

    def _report_lost(self, reason):
        super()._report_lost(reason)
        self.claim.watched = False  # it is left to expire
        self.client.world.counts["loss of a claim"] += self.claim.hold.state is LOST


@verbs.verb
def send(client, random):
    """Acquire the lock, and pass it on."""
    world = client.world
    request = program.draw_request(world, random, wait_ns=0, ttl_ms=world.ttl_ms, **verbs.PLAIN)
    if lock := (yield from program.acquire(client, request, KEY)):
        yield from _pass_on(lock)


def _pass_on(lock):
    world = lock.client.world
    try:
        if token := (yield from transfer.detach(lock.client.session, lock.hold)):
            world.sent.append(token)
    finally:
        world.orphans |= {lock.secret, lock.hold.token}
        if isinstance(lock, Adopted):
            lock.claim.watched = lock.hold.state is HELD
        elif lock.hold.state is HELD:
            lock.client.start(program.release(lock))


@verbs.verb
def adopted_lock(client, random):
    """A block for one of the last tokens, which may go on after it has ended its lock."""
    world, since_ns = client.world, client.world.now
    if not world.sent:
        return
    token = random.choice(world.sent[-2:] + world.sent[-1:] * 4)
    # One ttl, because a late extension with a shorter one is a documented limit.
    request = program.draw_request(world, random, ttl_ms=world.ttl_ms, max_hold_ns=FOREVER)
    client.current.endless = True  # the block's work has no time limit
    try:
        claim, hold = yield from adopt_alone(client.session, request, KEY, KEY, token)
    except (NotAcquired, LockEnded) as error:
        world.counts[type(error).__name__] += 1
        return
    lock = Adopted(client, claim, hold, since_ns, request)
    world.adopters.append(lock)
    try:
        yield from program.sleep(client, random.choice([0, 1, 20, 400]) * MS)
        if random.random() < 0.6 and lock.is_held():
            yield from _pass_on(lock)
        elif random.random() < 0.3 and lock.is_held():
            yield from _release(lock)
        else:
            return
        if hold.state is not HELD and claim.expiry.renewed:
            world.fail("a claim is renewed after the end of its adopted lock")
        yield from program.sleep(client, random.choice([0, 0, 400]) * MS)
    finally:
        client.start(_exit(lock)).endless = True


def _release(lock):
    hold, deleting = lock.hold, lock.client.world.deleting
    is_deleted = hold.state is HELD
    deleting[lock.secret] += is_deleted
    try:
        yield from program.release(lock, True)
    finally:
        lock.claim.watched = False  # it is not renewed any more
    if is_deleted and hold.release_round and not hold.release_round.pending(0):
        deleting[lock.secret] -= lock.claim.is_held()


def _exit(lock):
    """The steps of `kinds.Adoption`."""
    client, hold, claim = lock.client, lock.hold, lock.claim
    world, session = client.world, client.session
    if hold.state is HELD:
        first_lost(session, [claim.hold])
    try:
        yield from _release(lock)
        if claim.hold.state is HELD:
            settle_claim(session, hold, True)
            if claim.hold.state is not HELD:
                world.counts["claim left to expire"] += 1
                world.orphans.add(claim.secret)
    finally:
        client.start(program.release(claim, True))


def _is_gone(world, lock):
    has = [each.expiry_ns(KEY, lock.secret) > world.now for each in world.servers]
    return 2 * sum(has) <= world.n


class Adopters(World):
    """Clients adopt the same tokens, beside all faults except those that lose a server's locks.

    Attributes:
        sent: the tokens that `detach` has returned.
        adopters: the locks of the blocks that have begun.
        deleting: for each token, the releases that have not ended under their claim. Such a delete
            may hit the next adopter, which is a documented limit.
    """

    actions = (faults.PROCESSES | faults.CONNECTIONS | faults.SERVERS) | {
        send: 15,
        adopted_lock: 50,
        verbs.cancel: 2,
        verbs.close: 0.5,
    }
    reaches = ("NotAcquired", "LockEnded", "claim left to expire", "loss of a claim")
    keys = (KEY, KEY + b":adopter")
    ttls_ms = (300, 1000, 60_000)

    def configure(self, random):
        super().configure(random)
        self.ttl_ms = random.choice(self.ttls_ms)
        self.sent, self.adopters, self.deleting = [], [], Counter()

    def check(self):
        super().check()
        self.adopters = [each for each in self.adopters if each.hold.state is HELD]
        held = []
        for lock in self.adopters:
            if lock.claim.hold.state is LOST:
                self.fail("an adopted lock outlasts the loss of its claim")
            deadline_ns = min(lock.hold.deadline_ns, lock.claim.hold.deadline_ns)
            if lock.client.now() < deadline_ns:
                held.append(lock)
        if len(held) > 1:
            self.fail("two adopters at a time")
        for lock in held:
            is_lost = any(lock.secret in each.lost for each in self.servers)
            if _is_gone(self, lock) and not is_lost and not self.deleting[lock.secret]:
                self.fail("an adopter holds a lock whose key is gone")


class AdoptersWithDataLoss(Adopters):
    """Servers also lose their keys, and clients have a quarantine and fences."""

    actions = Adopters.actions | faults.DATA_LOSS
    reaches = ("fences",)
    ttls_ms = (300, 1000)
    guarded = True
