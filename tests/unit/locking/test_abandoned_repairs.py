"""A lock that its caller does not get leaves no key on a master that got it by a repair."""

from support.renewers import MaintenanceThread
from support.world import MS, World

from redlock_fast._locking.batch import acquire_many
from redlock_fast._locking.request import Request


def test_a_cancelled_batch_deletes_a_key_that_was_repaired_while_it_waited():
    world = World(3, retry_delay_ms=200)
    world.masters[2].up = False
    world.cut(2)
    for i in range(3):
        world.plant(i, b"busy")
    keys = [b"k", b"busy"]
    plan = acquire_many(world.session, Request(60_000, 20_000 * MS), keys, keys)
    world.run_round(next(plan))
    plan.send(world.now)
    world.masters[2].up = True
    MaintenanceThread(world).work(2000)
    assert all(world.values())
    plan.close()
    world.settle()
    assert world.values() == [None] * 3
