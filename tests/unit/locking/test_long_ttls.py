"""A lock with a long ttl is renewed as often as one with the default ttl, on a simulated clock."""

from itertools import pairwise

import pytest
from support.renewers import MaintenanceThread
from support.world import MS, World

from redlock_fast._locking.hold import HELD
from redlock_fast._locking.request import Contract
from redlock_fast._locking.session import Session
from redlock_fast._protocol.round.rules import FOREVER

TTL_MS = 600_000


def renewed(n=1, max_hold_ns=FOREVER):
    keeper = MaintenanceThread(world := World(n))
    keeper.add(lock := world.acquire(ttl_ms=TTL_MS), max_hold_ns=max_hold_ns)
    return world, keeper, lock


def test_a_long_ttl_is_renewed_at_the_pace_of_the_default():
    world, keeper, lock = renewed()
    keeper.work(60_000)
    times = [lock.granted_ns] + [when for when, _, _ in keeper.rounds] + [world.now]
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert max(gaps) <= 3334 * MS
    assert min(gaps[:-1]) >= 2800 * MS
    assert {ttl_ms for _, ttl_ms, _ in keeper.rounds} == {TTL_MS}


@pytest.mark.parametrize("max_hold_ns", [FOREVER, TTL_MS * MS, (TTL_MS + 20_000) * MS])
def test_a_missing_key_is_noticed_soon_with_any_max_hold(max_hold_ns):
    world, keeper, lock = renewed(max_hold_ns=max_hold_ns)
    keeper.work(60_000)
    world.masters[0].keys.clear()
    keeper.work(3334)
    assert keeper.told == [(lock, "foreign")]


def test_servers_that_lose_the_key_one_after_another_are_repaired_in_between():
    world, keeper, lock = renewed(3)
    for master in world.masters:
        master.keys.clear()
        keeper.work(10_000)
    assert (lock.state, world.values()) == (HELD, [lock.token] * 3)


def test_a_long_ttl_ends_at_its_max_hold():
    world, keeper, lock = renewed(max_hold_ns=(TTL_MS + 20_000) * MS)
    keeper.work(TTL_MS + 13_000)  # the allowance for drift is 6 s
    assert lock.state is HELD
    keeper.work(7000)
    assert (keeper.told, world.values()) == ([(lock, "expired")], [None])
    assert min(b[0] - a[0] for a, b in pairwise(keeper.rounds)) >= 2800 * MS


def test_renewals_do_not_undo_a_manual_extension_beyond_max_hold():
    world, keeper, lock = renewed(max_hold_ns=TTL_MS * MS)
    keeper.work(60_000)
    assert world.extend(lock, TTL_MS)
    deadline_ns = lock.deadline_ns
    keeper.work(60_000)
    assert lock.deadline_ns == deadline_ns < world.masters[0].keys[b"k"][1]


def test_an_outage_brings_no_more_renewals_and_ends_no_lock():
    world, keeper, lock = renewed()
    world.masters[0].answers["script"] = b"-LOADING\r\n"
    keeper.work(60_000)
    assert len(keeper.rounds) <= 18
    world.masters[0].answers.clear()
    keeper.work(3334)
    assert lock.deadline_ns > world.now + (TTL_MS - 10_000) * MS


def test_more_than_twenty_thousand_long_locks_are_renewed_less_often():
    keeper = MaintenanceThread(world := World(1))
    locks = world.acquire_many([b"%d" % i for i in range(30_000)], TTL_MS)
    schedule = world.session.schedule
    for lock in locks:
        keeper.add(lock)
        schedule.extended(lock, world.now)
    assert 4300 * MS < locks[-1].expiry.due_ns - world.now <= 5000 * MS


def test_a_drop_in_renews_after_a_third_of_any_ttl():
    world = World(1)
    world.settings.contract = Contract(shares_keys=True, renews_past_deadline=True)
    world.session = Session(world.engine, world.settings, world.session.driver, lambda: 1)
    keeper = MaintenanceThread(world)
    keeper.add(world.acquire(ttl_ms=TTL_MS))
    keeper.work(190_000)
    assert world.masters[0].count("script") == 0
    keeper.work(10_000)
    assert world.masters[0].count("script") == 1
