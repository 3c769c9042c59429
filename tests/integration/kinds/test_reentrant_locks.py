"""`lock(reentrant=True)`."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.bridge import ready
from support.helpers import HOUR, all_have, in_child, vacate

from redlock_fast import LockLost, NotAcquired


def reentrant(client, **options):
    return client.lock("res", reentrant=True, **options)


def is_refused(context):
    with pytest.raises(NotAcquired), context:
        pass


def test_nested_blocks_share_one_lock_that_only_the_outermost_releases(client):
    @reentrant(client)
    def depth(n):
        return n and 1 + depth(n - 1)

    with reentrant(client, ttl=HOUR) as outer:
        assert depth(5) == 5
        with reentrant(client) as inner:
            assert (inner, inner.ttl) == (outer, HOUR)
            for end in inner.release, inner.detach, lambda: client.release_many([inner]):
                with pytest.raises(ValueError, match="nested"):
                    end()
        assert client.stats()["acquired"] == 1
        assert outer.release()
        with reentrant(client) as another:
            assert another is not outer
    assert not client.locked("res")


def test_one_context_object_can_be_nested_and_shared_between_threads(client):
    guard = reentrant(client, wait=10_000)

    def work(_):
        with guard as outer:
            with guard as inner:
                assert inner is outer
            assert client.owned(outer)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(20)))
    assert not client.locked("res")


def test_exiting_a_shared_context_does_not_release_the_lock_of_the_next_owner(client):
    guard = reentrant(client, wait=10_000)
    with ThreadPoolExecutor(1) as pool:
        with guard as first:
            first.release()
            second = pool.submit(guard.__enter__).result()
        assert client.owned(second)
        pool.submit(guard.__exit__, None, None, None).result()
    assert not second.held


def test_reentry_is_refused_for_a_non_reentrant_block_or_in_a_forked_child(client):
    with client.lock("res"):
        is_refused(reentrant(client))
    with reentrant(client):
        is_refused(client.lock("res"))
        in_child(lambda: is_refused(reentrant(client)))


def test_a_new_thread_cannot_reenter_the_lock_of_a_thread_that_has_ended(client):
    context = reentrant(client)
    for step in context.__enter__, *[lambda: is_refused(reentrant(client))] * 5:
        with ThreadPoolExecutor(1) as pool:  # successive threads usually reuse one thread ID
            pool.submit(step).result()
    context.__exit__(None, None, None)
    assert not client.locked("res")


def test_blocks_exited_out_of_order_release_the_lock_at_the_last_exit(client):
    first = reentrant(client)
    first.__enter__()
    with reentrant(client) as lock:
        first.__exit__(None, None, None)
        assert client.owned(lock)
    assert not client.locked("res")


def test_reentering_a_lost_lock_raises_lock_lost(masters, client):
    outer, inner = reentrant(client), reentrant(client)
    outer.__enter__()
    lock = inner.__enter__()
    all_have(masters, "res", lock.token)
    vacate(masters, "res")
    assert not lock.extend()
    with pytest.raises(LockLost), reentrant(client):
        pytest.fail("entered")
    for context in inner, outer:
        with pytest.raises(LockLost):
            context.__exit__(None, None, None)
    with reentrant(client) as another:
        assert another.held


def test_an_inner_block_cannot_add_a_fence(masters, make_client):
    client = make_client(masters, quarantine=True)
    client.enroll()
    with reentrant(client, wait=10_000) as lock:
        with pytest.raises(ValueError, match="fence"), reentrant(client, fence=True):
            pass
        assert lock.release()


def test_a_child_task_cannot_reenter_the_lock_of_its_parent(run, masters):
    async def main():
        async with ready(masters) as client, reentrant(client) as lock:
            nested = reentrant(client)(asyncio.sleep)
            await nested(0)
            with pytest.raises(NotAcquired):
                await asyncio.create_task(nested(0))
            assert await client.owned(lock)

    run(main())
