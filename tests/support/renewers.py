"""Stand-ins for the two threads that renew a client's locks, in a `World`."""

from support.world import MS

from redlock_fast._io.native_renewer import NativeRenewer
from redlock_fast._io.reactor.reactor import Reactor
from redlock_fast._locking.hold import LockView
from redlock_fast._locking.renewal.maintenance import maintain
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.wire.commands import EXTEND


class Block(LockView):
    """A fake with-block that records the loss of its lock. If `mine`, the caller is inside it."""

    def __init__(self, keeper, lock, mine):
        self.keeper = keeper
        self.lock = lock
        self.mine = mine

    def _report_lost(self, reason):
        self.keeper.told.append((self.lock, reason))
        self.told_ns = self.keeper.world.now

    def _is_of_caller(self):
        return self.mine

    _encloses_caller = _is_of_caller


class MaintenanceThread:
    """Simulates the background thread that renews a client's locks and reports their loss.

    Like that thread, it runs the generator `maintain` whenever work is due. `told` collects the
    reported losses as (lock, reason).
    """

    def __init__(self, world):
        self.world = world
        self.session = world.session
        self.blocks = []
        self.told = []
        self.maintenance = self.step = None
        self.busy_ns = 0  # the simulated time to reacquire the GIL after each wait

    @property
    def rounds(self):
        """Each batch of extensions sent so far, as (start time, ttl in ms, number of locks)."""
        extensions = [each for each in self.world.rounds if each.command == EXTEND]
        return [(each.started_at, each.ttl_ms, each.item_count) for each in extensions]

    def add(self, lock, renew=True, max_hold_ns=FOREVER, mine=True):
        self.blocks.append(Block(self, lock, mine))
        self.session.deadlines.track_expiry(lock, self.blocks[-1], renew, max_hold_ns)

    def work(self, ms):
        """Run for `ms` simulated ms. The next call resumes renewals that still await replies."""
        world = self.world
        end = world.now + ms * MS
        while world.now < end:
            if self.maintenance is None:
                world.sleep(max(min(self.session.due_ns(), end) - world.now, 0))
                self.maintenance = maintain(self.session)
                self._advance(None)
            else:
                self.step.until_ns = min(self.step.until_ns, self.session.due_ns(), end)
                world.run_any(self.step)
                world.sleep(self.busy_ns)
                self._advance(world.now)

    def _advance(self, now):
        try:
            self.step = self.maintenance.send(now)
            while self.step is None:
                self.step = self.maintenance.send(self.world.now)
        except StopIteration:
            self.maintenance = None


class NativeThread:
    """Gives a world's client the real native renewer, and runs that in place of its thread."""

    def __init__(self, world):
        self.world = world
        self.renewer = NativeRenewer(Reactor(world.engine))
        self.renewer.running = True  # so that it starts no real thread
        world.session.driver.renewal_handle = self.renewer.renewal_handle
        world.session.driver.catch_up = self.read
        self.unread = []

    def work(self, ms, reads=True):
        """Run for `ms` while no Python code does. Unless it `reads`, replies wait for `read`."""
        self.unread = [] if reads else self.world.masters
        for master in self.unread:
            master.mute = True
        for _ in range(ms // 10):
            self.renewer.renew_due(self.world.now)
            self.world.sleep(10 * MS)

    def read(self):
        """Read the replies that have arrived. As with a real driver, a closed client cannot."""
        if self.world.session.closed:
            return False
        for master in self.unread:
            master.mute = False
        self.world.sleep(0)
        return True
