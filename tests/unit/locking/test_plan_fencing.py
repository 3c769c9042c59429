"""A fencing token is granted only if a quorum has stored it, and its lock is valid (rule 17)."""

import pytest
from support.plans import acquire, rest_of
from support.renewers import MaintenanceThread
from support.situations import away
from support.world import FOREIGN, MS, Master, World, info, name_of

from redlock_fast._locking.batch import acquire_many
from redlock_fast._locking.request import Request
from redlock_fast._locking.transfer import adopt
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.scripts import COUNT_KEY, RUN_KEY
from redlock_fast.errors import NoQuorum

FENCED = Request(1000, 0, fence=True)


def with_counters(*counters):
    """A world whose masters have these counters, where None is a lost one."""
    masters = [Master() for _ in counters]
    for i, (master, counter) in enumerate(zip(masters, counters, strict=True)):
        master.answers["INFO"] = info(f"run{i}")
        master.keys[RUN_KEY] = b"run%d 1000" % i, FOREVER
        if counter is not None:
            master.keys[COUNT_KEY] = b"%d" % counter, FOREVER
    world = World(masters, patience_ms=60_000, quarantine=(b"1000", b"1100", b""))
    world.settle()
    return world


def counters_of(world):
    return [value and int(value) for value in world.values(COUNT_KEY)]


def pause_after(script, world, plan):
    """Run a plan, in a process that stalls once a master has got this script.

    The stall outlasts the lock's validity, but not its keys.
    """
    step = next(plan)
    while True:
        yield step
        world.flush()
        seen = [name_of(words) for master in world.masters for words in master.seen]
        if script in seen:
            script = ""
            world.sleep(990 * MS)
        try:
            step = plan.send(world.now)
        except StopIteration as end:
            return end.value


def test_the_largest_counter_is_stored_on_a_quorum_before_it_is_granted():
    world = with_counters(5, 9, 1)
    assert world.run(acquire(world.session, FENCED, b"k")).fence == 10
    assert sorted(counters_of(world))[1] == 10


def test_a_lock_is_not_granted_if_no_quorum_stores_its_fencing_token():
    world = with_counters(5, 9, 1)
    for master in world.masters:
        master.answers["script"] = lambda words: FOREIGN if name_of(words) == "raise" else None
    with pytest.raises(NoQuorum):
        world.run(acquire(world.session, FENCED, b"k"))


@pytest.mark.parametrize(("counters", "script"), [((5, 9, 1), "raise"), ((5, 5, None), "seed")])
def test_a_lock_that_expires_while_it_gets_its_fencing_token_is_not_granted(counters, script):
    world = with_counters(*counters)
    with pytest.raises(NoQuorum):
        world.run(pause_after(script, world, acquire(world.session, FENCED, b"k")))


def test_a_lost_counter_is_restored_in_the_background_after_any_grant():
    world = with_counters(5, 9, None)
    due = []
    world.session.driver.call_at = due.append
    assert world.acquire()
    assert due == [world.now]
    MaintenanceThread(world).work(10)
    assert counters_of(world)[2] >= 9


def test_an_adopted_lock_gets_a_fencing_token_that_a_quorum_has_stored():
    world = with_counters(5, 9, 1)
    token = world.acquire().token
    fence = world.run(adopt(world.session, FENCED, "k", b"k", token)).fence
    assert sorted(counters_of(world))[1] >= fence >= 10


def test_an_adoption_that_ends_too_late_for_its_fencing_token_is_repeated():
    world = with_counters(5, 5, 5)
    token = world.acquire().token
    plan = adopt(world.session, FENCED, "k", b"k", token)
    assert world.run(pause_after("counted adopt", world, plan)).deadline_ns > world.now


@pytest.mark.parametrize("request_", [FENCED, Request(1000, 0)])
def test_an_adoption_with_another_token_fails_and_one_without_a_fence_needs_no_counter(request_):
    world = with_counters(5, 5, 5)
    token = world.acquire().token
    assert world.run(adopt(world.session, request_, "k", b"k", b"0" * 40)) is None
    assert bool(world.run(adopt(world.session, request_, "k", b"k", token)).fence) == request_.fence


@pytest.mark.parametrize("is_stored", [True, False])
def test_a_batch_is_granted_only_if_a_quorum_stores_its_fencing_tokens(is_stored):
    world = with_counters(5, 9, 1)
    plan = acquire_many(world.session, FENCED, ["a", "b"], [b"a", b"b"])
    if is_stored:
        assert [hold.fence for hold in world.run(plan)] == [10, 11]
        assert sorted(counters_of(world))[1] == 11
        return
    for master in world.masters:
        master.answers["script"] = lambda words: FOREIGN if name_of(words) == "raise" else None
    with pytest.raises(NoQuorum, match="cannot get a fence"):
        world.run(plan)
    assert world.clean()


def test_a_skipped_master_gets_the_key_only_once_the_lock_has_its_fencing_token():
    """The batch has its first lock, and gets the fencing tokens when it has the second too."""
    world = away(with_counters(5, 5, 5), 2)
    keeper = MaintenanceThread(world)
    for i in 0, 1:
        world.plant(i, b"b", ms=100)
    keys = [b"k", b"b"]
    plan = acquire_many(world.session, Request(1000, 1000 * MS, fence=True), keys, keys)
    world.run_round(next(plan))
    plan.send(world.now)
    world.masters[2].up = True
    keeper.work(350)
    assert world.engine.topology.ready(world.now) == 0b111
    assert world.values()[2] is None
    hold, _ = world.run(rest_of(plan, world))
    keeper.work(200)
    assert world.values() == [hold.token] * 3
