"""A lock whose SET skipped a master gets its key there, but only while it lasts (rule 7)."""

import pytest
from support.renewers import MaintenanceThread
from support.situations import away, heal
from support.world import MS, World

from redlock_fast._locking.renewal.repair_plans import repair_key

LAST = 0b100


def on_a_bare_quorum(ttl_ms=5000):
    world = away(World(3), 2)
    hold = world.acquire(ttl_ms=ttl_ms)
    assert world.values() == [hold.token, hold.token, None]
    return world, hold


@pytest.mark.parametrize("is_dropped", [False, True])
@pytest.mark.parametrize("down_ms", [0, 1000])
def test_a_skipped_master_gets_the_key_once_it_is_ready(is_dropped, down_ms):
    world, hold = on_a_bare_quorum()
    keeper = MaintenanceThread(world)
    if is_dropped:
        world.session.dropped(hold)
    keeper.work(down_ms)
    heal(world)
    keeper.work(1000)
    assert world.values() == [hold.token] * 3
    assert world.masters[2].keys[b"k"][1] >= hold.deadline_ns


def test_a_grant_that_skipped_a_master_wakes_the_maintenance_thread():
    world = away(World(3), 2)
    due = []
    world.session.driver.call_at = due.append
    assert world.acquire()
    assert due == [world.now + 100 * MS]


def test_a_lock_that_can_still_be_handed_over_is_not_repaired():
    """The next holder's release would miss that key."""
    world, _ = on_a_bare_quorum()
    world.sleep(90 * MS)
    assert world.acquire(b"young", 5000)
    world.masters[2].up = True
    world.sleep(70 * MS)
    world.engine.want_connections()
    world.settle(10)
    MaintenanceThread(world).work(10)
    assert [*world.masters[2].keys] == [b"k"]


@pytest.mark.parametrize("end", ["released", "expired"])
def test_a_lock_that_has_ended_before_its_repair_begins_gets_no_key(end):
    world, hold = on_a_bare_quorum()
    heal(world)
    world.settle()
    if end == "released":
        assert world.release(hold)
    else:
        world.sleep(hold.deadline_ns - world.now)
    world.run(repair_key(world.session, hold, LAST))
    assert world.masters[2].count("SET") == 0


def test_a_repair_whose_master_is_gone_before_it_is_sent_is_repeated():
    world, hold = on_a_bare_quorum()
    heal(world)
    world.settle()
    round = next(plan := repair_key(world.session, hold, LAST))
    away(world, 2)
    world.run_round(round)
    assert next(plan, None) is None
    heal(world)
    MaintenanceThread(world).work(1000)
    assert world.values() == [hold.token] * 3
    assert world.release(hold)
    world.settle()
    assert world.clean()
