"""Only its holder, and the code that the holder runs, enters a `ReentrantRedLock` again."""

import asyncio
from contextvars import Context

import pytest
from support.dropins import Glasslion, scene_of
from support.helpers import in_child

from redlock_fast.compat._shared.fast_path import fast
from redlock_fast.compat.redlock import ReentrantRedLock


class Traced:
    """Selects the direct path, as a tracer does."""

    def execute_command(self, *words, **options):
        return super().execute_command(*words, **options)


@pytest.fixture(params=[(), (Traced,)], ids=["fast", "direct"])
def lock(request, masters):
    with scene_of(Glasslion) as scene:
        client = scene.client(masters[0], *request.param)
        yield ReentrantRedLock("res", [client], retry_times=0, retry_delay=1)
    for client in list(fast._open):  # pytest keeps the lock beyond the test
        client.close()
    assert not masters[0].keys()


async def enter(lock):
    if is_entered := lock.acquire():
        lock.release()
    return is_entered


def test_an_unrelated_task_is_refused_and_its_release_does_nothing(lock, run):
    async def holder():
        with lock:
            await asyncio.sleep(0)
            return lock.locked()

    async def other():
        try:
            return lock.acquire()
        finally:
            lock.release()

    async def main():
        return await asyncio.gather(holder(), other())

    assert run(main()) == [True, False]


@pytest.mark.parametrize("start", [lambda call: call, asyncio.shield], ids=["call", "task"])
def test_a_helper_of_the_holder_enters(lock, run, start):
    async def main():
        with lock:
            return await start(enter(lock))

    assert run(main())


def test_a_task_that_outlives_its_parents_lock_does_not_enter_the_next_one(lock, run):
    async def main():
        with lock:
            late = asyncio.create_task(enter(lock))
        with lock:
            return await late

    assert not run(main())


@pytest.mark.timing
def test_a_task_whose_lock_has_expired_still_leaves_it_after_a_refusal(lock, masters, run):
    async def main():
        lock.ttl = 300
        assert lock.acquire()
        await asyncio.sleep(0.3)
        masters[0].command("SET", "res", "rival")
        assert not lock.acquire()
        assert lock.release() is None
        masters[0].flush()
        lock.ttl = 60_000
        assert await enter(lock)

    run(main())


def test_the_holder_enters_from_another_context(lock, run):
    def nest():
        with lock:
            assert Context().run(lock.acquire)
            assert lock.release() is True

    async def main():
        nest()

    nest()
    run(main())


def test_one_task_may_release_what_another_has_acquired(lock, run):
    async def acquire():
        return lock.acquire()

    async def main():
        assert await asyncio.create_task(acquire())
        assert lock.release() is None

    run(main())


def test_a_refused_task_releases_what_its_helper_has_then_acquired(lock, run):
    async def poll():
        while not lock.acquire():
            await asyncio.sleep(0)

    async def job():
        if not lock.acquire():
            await asyncio.create_task(poll())
        for _ in range(3):
            await asyncio.sleep(0)
        return lock.release()

    async def main():
        return await asyncio.gather(job(), job())

    assert run(main()) == [None, None]


@pytest.mark.parametrize("when", ["after a helper's release", "during an earlier lock"])
def test_a_refused_task_does_not_release_the_next_holders_lock(lock, run, when):
    async def hold(end):
        with lock:
            await end.wait()
            return lock.locked()

    async def release():
        lock.release()

    async def main():
        first, second = asyncio.Event(), asyncio.Event()
        holder = asyncio.create_task(next_holder(first, second))
        if when == "during an earlier lock":
            earlier = asyncio.create_task(hold(end := asyncio.Event()))
            await asyncio.sleep(0)
            assert not lock.acquire()
            end.set()
            await earlier
        else:
            assert lock.acquire()
            await asyncio.create_task(release())
        first.set()
        while not lock.locked():
            await asyncio.sleep(0)
        assert when == "during an earlier lock" or not lock.acquire()
        assert lock.release() is False
        second.set()
        return await holder

    async def next_holder(start, end):
        await start.wait()
        return await hold(end)

    assert run(main())


def test_a_forked_child_is_refused_and_later_releases_its_own_lock(lock):
    def child():
        assert not lock.acquire()
        lock.redis_nodes[0].delete("res")
        with lock:
            assert lock.acquire()
            assert lock.release() is True
        assert not lock.locked()

    with lock:
        in_child(child)
