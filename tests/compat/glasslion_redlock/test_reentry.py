"""Only its holder, and the code that the holder runs, enters a `ReentrantRedLock` again."""

import asyncio
import threading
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


async def hold(lock, start, end):
    """Hold the lock between two events. Return whether its key was still there at the end."""
    await start.wait()
    with lock:
        await end.wait()
        return lock.locked()


def holder_of(lock):
    """Start an unrelated task, and return a function that lets it acquire, and one that ends it."""
    start, end = asyncio.Event(), asyncio.Event()
    task = asyncio.create_task(hold(lock, start, end))

    async def begin():
        start.set()
        for _ in range(2):
            await asyncio.sleep(0)

    async def finish():
        end.set()
        return await task

    return begin, finish


async def be_refused(lock):
    begin, finish = holder_of(lock)
    await begin()
    assert not lock.acquire()
    assert await finish()


def test_an_entry_that_a_helper_has_undone_does_not_release_the_next_holders_lock(lock, run):
    async def release():
        lock.release()

    async def main():
        begin, finish = holder_of(lock)
        assert lock.acquire()
        await asyncio.create_task(release())
        await begin()
        assert not lock.acquire()
        assert lock.release() is False
        return await finish()

    assert run(main())


@pytest.mark.parametrize("earlier_refusals", [0, 1])
def test_a_refusal_outlasts_the_grant_to_a_task_that_was_started_before_it(
    lock, run, earlier_refusals
):
    async def main():
        for _ in range(earlier_refusals):
            await be_refused(lock)
        begin, finish = holder_of(lock)
        await be_refused(lock)
        await begin()
        assert lock.release() is False
        return await finish()

    assert run(main())


@pytest.mark.timing
def test_a_refused_task_releases_its_helpers_lock_after_another_has_expired(lock, run):
    async def poll():
        while not lock.acquire():
            await asyncio.sleep(0.02)

    async def main():
        lock.ttl = 300
        begin, finish = holder_of(lock)
        await begin()
        lock.ttl = 60_000
        assert not lock.acquire()
        await asyncio.create_task(poll())
        assert await finish()
        assert lock.release() is None

    run(main())


@pytest.mark.timing
def test_a_task_leaves_its_expired_lock_after_another_thread_has_acquired_it(lock, run):
    has_lock, may_end = threading.Event(), threading.Event()

    async def other():
        with lock:
            has_lock.set()
            may_end.wait(5)

    async def main():
        lock.ttl = 300
        thread = threading.Thread(target=lambda: asyncio.run(other()))
        with lock:
            await asyncio.sleep(0.35)
            lock.ttl = 60_000
            thread.start()
            assert has_lock.wait(5)
            assert not lock.acquire()
        may_end.set()
        thread.join()
        assert await enter(lock)

    run(main())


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
