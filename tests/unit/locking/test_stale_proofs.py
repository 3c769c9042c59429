"""Replies that seem to show a loss, but are about an earlier state of the lock."""

from support.renewers import MaintenanceThread
from support.world import World

from redlock_fast._locking.by_token import is_locked, is_owned
from redlock_fast._locking.hold import HELD, LOST
from redlock_fast._locking.request import Contract, Request


def test_of_two_grants_whose_rounds_overlap_neither_ends_the_other():
    world = World(1)
    session = world.session
    first, second = (session.attempt(Request(1000), b"k", b"k") for _ in range(2))
    world.run_round(first.acquire_round)
    world.masters[0].keys.clear()
    world.run_round(second.acquire_round)
    world.sleep(1)
    assert session.judge(second, world.now, 0)
    assert session.judge(first, world.now, 0)
    assert second.state is HELD
    world.masters[0].keys.clear()
    assert world.acquire()
    assert (first.state, second.state, session.index.others) == (LOST, LOST, {})


def test_a_drop_ins_lock_outlasts_a_new_grant_and_a_query():
    world = World(1)
    world.settings.contract = Contract(shares_keys=True, renews_past_deadline=True)
    lock = world.acquire()
    world.masters[0].keys.clear()
    assert not world.run(is_locked(world.session, b"k", b"k"))
    assert world.acquire()
    assert lock.state is HELD


def test_owned_asks_again_if_the_lock_has_come_to_rely_on_a_master_that_it_did_not_ask():
    world = World(3)
    world.plant(2, ms=100)
    lock = world.acquire()
    world.settle(0)
    plan = is_owned(world.session, lock)
    round = next(plan)  # only for the first two masters
    world.settle(200)
    for _ in range(2):  # the first repairs the key on the third
        assert world.extend(lock)
        world.settle()
    world.masters[0].keys.clear()
    world.run_round(round)
    again = world.next_round(plan)
    world.run_round(again)
    plan.close()
    assert (round.votes()[0], again.votes()[0], lock.state) == (1, 2, HELD)


def test_the_query_before_a_repair_ends_a_lock_whose_keys_are_gone():
    keeper = MaintenanceThread(world := World(3))
    world.masters[2].up = False
    world.cut(2)
    lock = world.acquire(ttl_ms=60_000)
    for master in world.masters:
        master.keys.clear()
        master.up = True
    keeper.work(2000)
    assert (lock.state, lock.reason, world.values()) == (LOST, "foreign", [None] * 3)
