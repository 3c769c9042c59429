"""The program's side of a client: its locks, and plans that acquire and release them."""

from support import plans
from support.world import MS

from redlock_fast._locking.hold import HELD, LockView
from redlock_fast._locking.plan import Wait
from redlock_fast._locking.request import BY_RETRIES, Request
from redlock_fast._protocol.rules import FOREVER

# An acquisition that is under way at its limit may still connect, and finish a few rounds.
OVERTIME_NS = 750 * MS


def overtime_ns(client, request):
    """How long a call may last beyond its limit.

    A positive `wait` is a bound, except in the drop-ins, where it cuts no round short. Otherwise
    a call may wait for slow servers: to connect, to ask the queue or get a fence, and to try.
    A slowed connection adds its round trips: two for the last attempt, or one for each retry.
    """
    timeouts = client.world.timeouts
    trip_ns = min(2 * client.slow_ns, timeouts.reply_ns)
    if request.wait_ns > 0 and not timeouts.is_drop_in:
        return OVERTIME_NS + 2 * trip_ns
    retries = client.session.settings_of(request).retries if request.wait_ns == BY_RETRIES else 0
    return OVERTIME_NS + 3 * timeouts.patience_ns + retries * trip_ns


class Lock(LockView):
    """A lock that was granted, and what the program may expect of it.

    Args:
        since_ns: the true time at which the call began.
        giver: the lock whose token was adopted.

    Attributes:
        lineage: the locks that got this token from each other by adoption.
        protected: False once the program has used the token in two places: nothing is promised.
        token: what the program has read of it, if anything.
        transferable: it was detached, and its token was not used yet.
        watched: its loss must be reported.
        limit_ns: no renewal may move its deadline beyond this.
        extending: manual extensions under way.
        over: the program has seen that it is not held.
        superseded: it is past its deadline, and a conflicting lock was held since.
    """

    def __init__(self, client, hold, since_ns, giver=None):
        self.client = client
        self.hold = hold
        self.name = hold.key.decode()
        self.lineage = giver.lineage if giver else []
        self.lineage.append(self)
        self.protected = giver is None or giver.protected
        self.transferable = self.watched = self.reported = self.over = self.superseded = False
        self.limit_ns = FOREVER
        self.extending = 0
        self.token = b""
        client.world.granted(self, since_ns)
        if hold.request.renew:
            self.watch(True, hold.request.max_hold_ns)

    def is_held(self):
        """Ask as `Lock.held` does."""
        hold = self.hold
        held = hold.state is HELD and self.client.session.refresh_deadline(hold) < hold.deadline_ns
        self.over = self.over or not held
        return held and not self.is_lapsed()

    def is_lapsed(self):
        """Is it past its deadline, but may be held again? See `Settings.servers_decide`."""
        return self.hold.expiry is not None and self.hold.expiry.lapsed

    def watch(self, renew, max_hold_ns):
        self.watched = True
        self.limit_ns = max(self.client.now() + max_hold_ns, self.hold.deadline_ns)
        self.client.session.watch(self.hold, self, renew, max_hold_ns)

    def _report_lost(self, reason):
        if self.reported:
            self.client.world.fail(f"the loss of {self.name} is reported twice")
        self.reported = True
        self.client.world.counts["reported loss"] += 1


def draw_max_hold_ns(random, ttl_ms):
    return random.choice([FOREVER, FOREVER, ttl_ms * MS, int(ttl_ms * MS * random.uniform(1, 3))])


def draw_request(world, random, **fixed):
    """A request with any options, but for those that are `fixed`."""
    options = {
        "ttl_ms": random.choice(world.ttls_ms),
        "wait_ns": random.choice([0, BY_RETRIES, 99 * MS, 2000 * MS]),
        "renew": random.random() < 0.5,
        "fence": bool(world.quarantine) and random.random() < 0.5,
        "poll_ns": random.choice([FOREVER, FOREVER, FOREVER, 100 * MS]),
        "fair": random.random() < 0.2,
    } | fixed
    options.setdefault("max_hold_ns", draw_max_hold_ns(random, options["ttl_ms"]))
    if options["wait_ns"] == FOREVER and not world.fence_from_clock:
        options["fence"] = False  # there is none for good once a majority has lost its counters
    return Request(**options)


def sleep(client, ns):
    yield Wait(client.now() + ns)


def acquire(client, request, key):
    """Acquire one lock. Returns a `Lock`, or None."""
    world = client.world
    since_ns = world.now
    limit_ns = client.now() + client.session.settings_of(request).longest_wait_ns(request.wait_ns)
    client.current.endless |= request.wait_ns == FOREVER
    world.note(f"{client.name} asks for {key.decode()}", request)
    world.asks(client, [key], request)
    hold = yield from plans.acquire(client.session, request, key)
    if hold is None:
        world.refused(client, [key])
    if client.now() > max(limit_ns, client.resumed_ns) + overtime_ns(client, request):
        world.fail(f"{client.name} waits past its limit")
    return hold and Lock(client, hold, since_ns)


def release(lock, confirm=True):
    """Release one lock, unless it has ended."""
    client, hold = lock.client, lock.hold
    if hold.state is not HELD:
        return
    client.world.note(f"{client.name} releases {lock.name}")
    yield from plans.release(client.session, hold, confirm)
    if hold.release_round is None and not hold.reason:
        client.world.counts["hand-over"] += 1
        if hold.deadline_ns - client.now() < 0.8 * client.session.settings.lasting_ns(hold.ttl_ms):
            client.world.fail(f"{lock.name} is handed over near its end")


def work_under(lock, work_ns, confirm=True):
    """The body and the end of a with-block."""
    try:
        yield from sleep(lock.client, work_ns)
    except GeneratorExit:
        lock.client.start(release(lock))
        raise
    yield from release(lock, confirm)
