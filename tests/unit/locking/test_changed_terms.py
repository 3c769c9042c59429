"""A lost extension limits a lock only after its ttl or `max_hold` has been raised (rule 7)."""

from support.renewers import MaintenanceThread, NativeThread
from support.world import MS, World

from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.wire.commands import EXTEND


def break_connection(world):
    """End the connection to a stopped master, which may still run the commands in flight."""
    world.cut(0)
    world.masters[0].stopped = False
    world.engine.want_connections()
    world.settle(20)


def test_a_lost_native_renewal_limits_a_later_and_longer_extension():
    world = World(1, patience_ms=60_000)
    native, keeper, hold = NativeThread(world), MaintenanceThread(world), world.acquire()
    keeper.add(hold)
    world.masters[0].stopped = True
    native.work(550)
    break_connection(world)
    assert world.extend(hold, 30_000)
    assert hold.deadline_ns == world.now + 988 * MS


def test_a_lost_renewal_that_max_hold_has_capped_limits_an_extension_beyond_max_hold():
    world = World(1, patience_ms=60_000)
    keeper, hold = MaintenanceThread(world), world.acquire()
    keeper.add(hold, max_hold_ns=1200 * MS)
    world.masters[0].stopped = True
    keeper.work(400)
    ((_, lost_ms, _),) = keeper.rounds
    assert lost_ms < 900
    break_connection(world)
    keeper.maintenance.close()
    assert world.extend(hold, 1000)
    assert world.now + (lost_ms - 20) * MS < hold.deadline_ns < world.now + lost_ms * MS


def test_the_discarded_doubts_of_other_locks_do_not_limit_a_lock_whose_terms_never_rose():
    world = World(1)
    keeper = MaintenanceThread(world)
    unchanged, shortened = world.acquire(b"a", 5000), world.acquire(b"b", 10_000)
    keeper.add(shortened, max_hold_ns=60_000 * MS)
    for part in range(3):
        world.masters[0].stopped = True
        for each in range(2800):
            world.engine.start(Round(EXTEND, 1, [b"%d:%d" % (part, each)], [b"t"], 100), world.now)
        break_connection(world)
        world.settle(100)
    assert world.engine.topology.lost_ttl_ms(b"a", unchanged.token, 0) == 100
    for hold in [unchanged, shortened] * 2:
        world.sleep(100 * MS)
        assert world.extend(hold, 5000)
        assert hold.deadline_ns == world.now + 4948 * MS
