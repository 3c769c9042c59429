"""A client restores the fence counters that masters have lost, and only those (rules 16 and 17)."""

from itertools import count

import pytest
from support.plans import acquire
from support.renewers import MaintenanceThread
from support.world import MS, Master, World, info, name_of

from redlock_fast._locking.request import Request
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.scripts import COUNT_KEY, QUARANTINE_KEY, RUN_KEY

LOST = [(0,), (4,), (1, 3)]  # which of five masters lose their counters


class Fenced(World):
    """A client of five masters whose counters are 50. Each reply takes at least 1 ms."""

    def __init__(self, first_count=b""):
        masters = [Master() for _ in range(5)]
        for i, master in enumerate(masters):
            master.answers["INFO"] = info(f"run{i}")
            master.keys = {RUN_KEY: (b"run%d 1000" % i, FOREVER), COUNT_KEY: (b"50", FOREVER)}
            master.delay_ns = MS
        super().__init__(masters, patience_ms=60_000, quarantine=(b"1000", b"1100", first_count))
        self.names = count()
        self.settle()

    def restart(self, i):
        """Restart a master without its keys. The client's next handshake starts its quarantine."""
        self.masters[i].answers["INFO"] = info(f"next run{i}")
        self.masters[i].keys.clear()
        self.cut(i)
        self.settle()

    def quarantine(self, i):
        """Start a quarantine as another client does. Ours learns of it only from an error."""
        self.plant(i, QUARANTINE_KEY, b"1", 1100)
        del self.masters[i].keys[COUNT_KEY]

    def lock(self, fence=False):
        """Acquire a new name, and wait for the remaining replies."""
        key = b"%d" % next(self.names)
        hold = self.run(acquire(self.session, Request(1000, 0, fence=fence), key))
        self.sleep(10 * MS)
        return hold

    def maintain(self, ms):
        MaintenanceThread(self).work(ms)

    def seeded(self):
        """Return the index of a master once for each attempt to restore its counter."""
        return tuple(
            i for i, each in enumerate(self.masters) for w in each.seen if name_of(w) == "seed"
        )

    def is_at_rest(self):
        """Return whether a grant leaves the maintenance thread nothing to send."""
        self.maintain(3000)
        self.lock()
        rounds = len(self.rounds)
        self.maintain(3000)
        return len(self.rounds) == rounds

    def have_counters(self):
        return all(int(value or 0) >= 50 for value in self.values(COUNT_KEY))


@pytest.mark.parametrize("lost", LOST)
@pytest.mark.parametrize("lose", [Fenced.restart, Fenced.quarantine])
def test_lost_counters_are_restored_in_the_background_when_their_quarantines_end(lose, lost):
    world = Fenced()
    for i in lost:
        lose(world, i)
    for _ in range(2):
        world.lock()
    world.maintain(800)
    assert world.seeded() == ()
    world.maintain(3000)
    assert (world.seeded(), world.have_counters()) == (lost, True)
    assert world.is_at_rest()


@pytest.mark.parametrize("lost", LOST)
@pytest.mark.parametrize("lose", [Fenced.restart, Fenced.quarantine])
def test_a_vote_after_a_quarantine_has_the_counter_restored_once(lose, lost):
    world = Fenced()
    for i in lost:
        lose(world, i)
    world.lock()
    world.sleep(1100 * MS)
    world.lock()
    world.lock(fence=True)
    assert (world.seeded(), world.have_counters()) == (lost, True)
    assert (world.is_at_rest(), world.seeded()) == (True, lost)


@pytest.mark.parametrize("lost", LOST)
def test_a_counter_is_restored_although_its_master_reports_the_loss_in_every_round(lost):
    world = Fenced()
    for i in lost:
        del world.masters[i].keys[COUNT_KEY]
        world.masters[i].delay_ns = MS // 2  # so its error arrives before the round ends
    world.lock(fence=True)
    assert world.seeded() == ()  # that round may have begun before the end of a quarantine
    world.lock(fence=True)
    assert (world.seeded(), world.have_counters()) == (lost, True)


@pytest.mark.parametrize(("first", "second"), [(0, 4), (4, 0)])
def test_a_counter_that_is_lost_while_another_is_restored_is_restored_next(first, second):
    world = Fenced()
    for i in first, second:
        del world.masters[i].keys[COUNT_KEY]
        world.masters[i].delay_ns = MS // 2
        world.lock(fence=True)
    assert world.seeded() == (first,)
    world.lock(fence=True)
    assert (world.seeded(), world.have_counters()) == ((0, 4), True)


@pytest.mark.parametrize("lose", [Fenced.restart, Fenced.quarantine])
def test_a_master_that_had_no_counter_gets_none_during_its_next_quarantine(lose):
    """Locks from before the quarantine may still get larger fencing tokens."""
    world = Fenced()
    world.masters[0].answers["script"] = b"-UNCOUNTED the count was lost\r\n"
    world.masters[0].delay_ns = MS // 2
    world.lock(fence=True)
    del world.masters[0].answers["script"]
    lose(world, 0)
    world.lock(fence=True)
    assert world.seeded() == ()


def test_a_counter_that_restarts_from_the_clock_is_not_restored():
    world = Fenced(first_count=b"0")
    world.restart(0)
    world.sleep(1100 * MS)
    world.lock()
    world.masters[0].delay_ns = 5 * MS  # so the next grant does not know that it has a counter
    assert world.lock(fence=True).fence > 50
    assert world.seeded() == ()


@pytest.mark.parametrize("error", [b"-QUARANTINED\r\n", b"-TRYAGAIN 7 ms\r\n"])
def test_an_error_without_the_end_of_a_quarantine_has_no_counter_restored(error):
    world = Fenced()
    world.masters[0].answers["script"] = error
    world.lock()
    del world.masters[0].answers["script"]
    world.sleep(1100 * MS)
    world.lock()
    world.masters[0].delay_ns = 5 * MS
    world.lock(fence=True)
    assert world.seeded() == ()
