"""Helpers to run the locking logic without threads or an event loop.

That logic consists of plans: generators that yield commands to send (rounds) and waits. A driver
normally performs these steps. Here the test does.
"""

from redlock_fast._locking.hold import HELD
from redlock_fast._locking.plan import Driver
from redlock_fast._locking.waiting.contend import contend


class Deaf:
    """A stub subscriber whose subscriptions are always refused, so that waiters poll."""

    def listen(self, channel, key, listener):
        return 0

    def ignore(self, channel, keep_subscribed):
        pass

    def pipelined(self, action):
        action()

    def is_refused(self):
        return True


class ManualDriver(Driver):
    """A driver that reads the test's clock, and does no background work."""

    def __init__(self, clock):
        self.clock = clock
        self.subscriber = Deaf()

    def now(self):
        return self.clock()

    def caller(self):
        return object()

    def call_at(self, due_ns):
        pass

    def catch_up(self):
        return True

    def renewal_handle(self, key, token, ttl_ms, drift_ns, limit_ns):
        return None


def acquire(session, request, key):
    """Yield the steps by which real clients acquire a lock. Return its state (`Hold`), or None."""
    hold = session.first_attempt(request, key, key)
    try:
        is_over = hold is not None and session.ends_call(hold, (yield hold.acquire_round))
    except BaseException:
        session.abandon(hold)
        raise
    if not is_over:
        hold = yield from contend(session, request, key, key, hold)
    return hold if hold is not None and hold.state is HELD else None


def release(session, hold, confirm=True):
    """Yield the steps by which real clients release a lock. `confirm` waits for the replies."""
    round = session.begin_release(hold)
    if round is None:
        return not hold.reason
    if not confirm:
        session.engine.clean_up(round)
        return session.finish_release(hold, round, session.driver.now(), False)
    try:
        now = yield round
    except BaseException:
        session.finish_release(hold, round, session.driver.now(), False)
        raise
    return session.finish_release(hold, round, now, True)


def started(plan):
    """Run a plan up to its first step, and return the plan."""
    next(plan)
    return plan


def rest_of(plan, world):
    """Yield the remaining steps of a plan whose last step the test has performed."""
    try:
        while True:
            yield plan.send(world.now)
    except StopIteration as end:
        return end.value
