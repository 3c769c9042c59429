"""Locks that end together each keep their own result, and none leaves a key (rules 5 and 9)."""

import pytest
from support.plans import acquire, rest_of
from support.renewers import MaintenanceThread, NativeThread
from support.situations import away, heal
from support.world import MS, World

from redlock_fast._locking.batch import release_many
from redlock_fast._locking.hold import HELD
from redlock_fast._locking.request import READER, Request
from redlock_fast._protocol.timeouts import Timeouts


def read(world, key):
    return world.run(acquire(world.session, Request(60_000, 0, kind=READER), key))


def release_all(world, holds):
    assert world.run(release_many(world.session, holds, True)) == [True] * len(holds)


def lose_all(world, holds):
    world.session.lose_all(holds, "foreign")


@pytest.mark.parametrize("end", [release_all, lose_all])
def test_the_deletes_of_a_batch_go_to_every_master_that_has_any_of_its_keys(end):
    world, holds = World(3), []
    for i in range(3):
        holds.append(away(world, i).acquire(b"%d" % i, 60_000))
        heal(world)
        world.engine.want_connections()
        world.settle()
    assert [len(master.keys) for master in world.masters] == [2] * 3
    end(world, holds)
    world.settle()
    assert world.clean()


@pytest.mark.parametrize("end", [release_all, lose_all])
def test_the_deletes_of_a_batch_are_retried_for_its_longest_ttl(end):
    world = World(1)
    holds = [world.acquire(b"%d" % j, ms) for j, ms in enumerate([1000, 600_000, 1000])]
    end(away(world, 0), holds)
    world.settle(80_000)
    heal(world)
    assert world.clean()


def test_a_batch_skips_the_locks_that_have_already_ended():
    world = World(3)
    keeper = MaintenanceThread(world)
    released, held, lost = holds = [world.acquire(key) for key in (b"a", b"b", b"c")]
    for hold in holds:
        keeper.add(hold)
    assert world.release(released)
    world.session.lose(lost, "foreign")
    plan = release_many(world.session, [released, None, held, lost], True)
    assert world.run(plan) == [False, False, True, False]
    assert keeper.told == [(lost, "foreign")]
    assert world.clean()


@pytest.mark.parametrize("confirm", [True, False])
def test_a_batch_counts_unread_native_renewals_before_it_reports_a_loss(confirm):
    world = World(1, patience_ms=60_000)
    native = NativeThread(world)
    renewed, expired = world.acquire(b"a"), world.acquire(b"b")
    keeper = MaintenanceThread(world)
    keeper.add(renewed)
    native.work(1200, reads=False)
    assert world.run(release_many(world.session, [renewed, expired], confirm)) == [True, False]
    assert keeper.told == []


@pytest.mark.parametrize("order", [1, -1])
def test_a_batch_releases_read_locks_and_exclusive_locks_together(order):
    world = World(3)
    holds = [read(world, b"r"), None, world.acquire(b"w"), read(world, b"r")]
    results = world.run(release_many(world.session, holds[::order], True))
    assert results[::order] == [True, False, True, True]
    assert world.clean()


def test_an_interrupted_release_of_both_kinds_of_lock_ends_them_all():
    world = World(3)
    holds = [read(world, b"r"), world.acquire(b"w")]
    world.run_round(next(plan := release_many(world.session, holds, True)))
    plan.close()
    world.settle()
    assert HELD not in [hold.state for hold in holds]
    assert world.clean()


def test_a_batch_whose_connection_breaks_waits_until_its_deletes_have_run():
    world = World(1, timeouts=Timeouts.adaptive())
    holds = world.acquire_many([b"a", b"b"])
    world.begin(round := next(plan := release_many(world.session, holds, True)))
    world.masters[0].stopped = True
    world.cut(0)
    world.masters[0].stopped = False
    world.engine.finish(round)
    assert world.run(rest_of(plan, world)) == [True, True]
    assert world.clean()


@pytest.mark.parametrize("confirm", [True, False], ids=["interrupted", "unconfirmed"])
def test_a_batch_that_is_released_in_time_is_not_lost_if_its_deletes_are_late(confirm):
    world = World(1, patience_ms=60_000)
    hold = world.acquire()
    world.sleep(hold.deadline_ns - world.now - 20 * MS)
    plan = release_many(world.session, [hold], confirm)
    step = next(plan)
    world.now += 100 * MS  # the process stalls, and the key expires
    if confirm:
        world.run_round(step)
        plan.close()
    else:
        world.sleep(0)
        assert world.run(rest_of(plan, world)) == [True]
    assert not hold.reason
