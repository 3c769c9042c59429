"""A lock goes to a local waiter with its token only if nothing else can change its key (rule 3)."""

import pytest
from support.plans import acquire, rest_of
from support.renewers import MaintenanceThread
from support.world import MS, World

from redlock_fast._locking.hold import HELD
from redlock_fast._locking.kinds.readers import acquire_read
from redlock_fast._locking.plan import Wait
from redlock_fast._locking.request import READER, Contract, Request

WAITING = Request(1000, 5000 * MS)


def start_waiter(world):
    """Run a caller's acquire until it sleeps. Returns its plan."""
    step = next(plan := acquire(world.session, WAITING, b"k"))
    while not isinstance(step, Wait):
        if step is not None:
            world.run_round(step)
        step = plan.send(world.now)
    return plan


@pytest.mark.parametrize(
    ("lock", "is_handed_over"),
    [
        ("plain", True),
        ("renewed, but not yet extended", True),
        ("extended", False),
        ("old", False),
        ("with a known token", False),
        ("with shared keys", False),
        ("fair", False),
        ("reader", False),
        ("reader with a known token", False),
    ],
)
def test_the_next_holder_gets_a_fresh_token_unless_the_lock_is_untouched(lock, is_handed_over):
    world = World(3)
    world.settings.contract = Contract(shares_keys=lock == "with shared keys")
    request = Request(1000, 0, fair=lock == "fair")
    if "reader" in lock:
        first = world.run(acquire_read(world.session, request.of_kind(READER), "k", b"k"))
    else:
        first = world.run(acquire(world.session, request, b"k"))
    token = first.token
    if "renewed" in lock:
        MaintenanceThread(world).add(first)
    elif lock == "extended":
        assert world.extend(first)
    elif lock == "old":
        world.sleep(101 * MS)
    elif "known" in lock:
        world.session.expose(first)
    waiter = start_waiter(world)
    assert world.release(first)
    second = world.run(rest_of(waiter, world))
    assert second.state is HELD
    assert world.values() == [second.token] * 3
    assert (second.token == token) == is_handed_over


def test_a_lock_is_not_handed_over_once_another_caller_was_granted_its_name():
    world = World(3)
    first = world.acquire()
    for master in world.masters:
        master.keys.clear()
    second = world.acquire()
    waiter = start_waiter(world)
    assert not world.release(first)
    third = world.run(rest_of(waiter, world))
    assert world.now > second.deadline_ns
    assert world.values() == [third.token] * 3


def test_a_second_release_does_not_take_the_lock_from_the_next_holder():
    world = World(3)
    first = world.acquire()
    waiter = start_waiter(world)
    assert world.release(first)
    rounds = len(world.rounds)
    assert world.release(first)
    assert len(world.rounds) == rounds
    assert world.values() == [world.run(rest_of(waiter, world)).token] * 3
