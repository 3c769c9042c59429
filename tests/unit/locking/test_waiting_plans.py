"""Tests of waiting for a lock that need an exact order of events, or need no clock."""

import gc
import tracemalloc

import pytest
from support.world import MS, Queue, World

from redlock_fast._locking.hold import HELD
from redlock_fast._locking.kinds.readers import acquire_read
from redlock_fast._locking.kinds.semaphore import acquire_permit
from redlock_fast._locking.request import Request
from redlock_fast._locking.waiting.position import UNKNOWN, Position
from redlock_fast._protocol.scripts import QUEUE


def test_a_late_join_reply_does_not_requeue_a_waiter_that_left_the_queue():
    world = World(1)
    rival = b"%015d%024d1" % (1, 0)
    world.masters[0].keys[b"k" + QUEUE] = (Queue({rival: 1 << 62}), 1 << 62)
    position = Position(world.session.queues.servers, b"k", False, list)
    plan = position.ask(True, False, id)
    world.run_round(next(plan))
    join = plan.send(world.now)
    position.leave()
    world.run_round(join)
    with pytest.raises(StopIteration):
        plan.send(world.now)
    world.settle()
    assert position.state is UNKNOWN
    assert list(world.values(b"k" + QUEUE)[0]) == [rival]


def test_a_semaphore_acquire_with_zero_wait_retries_while_a_permit_is_free():
    """Five times, rivals take the permit that the caller is trying for, and release the other."""
    world = World(1)
    (master,) = world.masters

    def rival(words):
        if master.count("SET") <= 5:
            master.keys = {words[1]: (b"rival", 1 << 62)}

    master.answers["SET"] = rival
    assert world.run(acquire_permit(world.session, Request(1000, 0), "s", b"s", 2)).state is HELD
    assert master.count("SET") == 6


@pytest.mark.parametrize(("wait_ms", "is_granted"), [(50, False), (500, True)])
def test_a_refused_nested_reader_retries_until_its_wait_ends(wait_ms, is_granted):
    world = World(1, retry_delay_ms=20)
    world.plant(0, ms=100)
    plan = acquire_read(world.session, Request(1000, wait_ms * MS), "k", b"k", nested=True)
    assert (world.run(plan).state is HELD) == is_granted


def test_memory_per_semaphore_waiter_does_not_grow_with_the_permit_limit():
    def bytes_per_waiter(limit):
        world = World(1)
        for permit in range(limit):
            world.plant(0, b"s:permit:%d" % permit)

        def wait():
            return acquire_permit(world.session, Request(1000, 5000 * MS), "s", b"s", limit)

        plans = [wait()]
        world.run_round(next(plans[0]))
        plans[0].send(world.now)
        gc.collect()  # empties the interpreter's free lists
        tracemalloc.start()
        try:
            plans += [wait() for _ in range(50)]
            for plan in plans[1:]:
                next(plan)
            assert world.session.queues.waiting == 51
            return tracemalloc.get_traced_memory()[0] / 50
        finally:
            tracemalloc.stop()
            for plan in plans:
                plan.close()

    # tracemalloc misses what comes from a free list. Those of the compiled generators cannot be
    # emptied, so fill them for both measurements.
    bytes_per_waiter(10)
    assert bytes_per_waiter(1000) < 1.2 * bytes_per_waiter(10)
