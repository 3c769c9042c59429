"""Any aioredlock manager extends and unlocks a lock, whatever its path. Only one owns it."""

import asyncio
from contextlib import asynccontextmanager

import pytest
import redis.asyncio
from support.bridge import soon
from support.helpers import are_clean, pttls_of, values_of

from redlock_fast.compat import path_of
from redlock_fast.compat.aioredlock import Aioredlock, Lock, LockAcquiringError

PATHS = ["fast", "direct"]
both_paths = pytest.mark.parametrize("path", PATHS)
both_other_paths = pytest.mark.parametrize("other_path", PATHS)


class Traced(redis.asyncio.Redis):
    """Selects the direct path, as a tracer does."""

    async def execute_command(self, *words, **options):
        return await super().execute_command(*words, **options)


@asynccontextmanager
async def manager_of(masters, path):
    kind = redis.asyncio.Redis if path == "fast" else Traced
    clients = [kind.from_url(each.url) for each in masters]
    manager = Aioredlock(clients, retry_count=1)
    assert path_of(manager).fast is (path == "fast")
    try:
        yield manager
    finally:
        await manager.destroy()
        for client in clients:
            await client.connection_pool.disconnect()


async def acquire(manager, masters, seconds):
    lock = await manager.lock("res", seconds)
    await soon(lambda: all(values_of(masters, "res")))
    return lock


@both_paths
@both_other_paths
@pytest.mark.parametrize("given", ["fetched", "constructed", "itself"])
def test_destroy_spares_a_lock_that_it_has_only_extended(masters, run, path, other_path, given):
    async def main():
        async with manager_of(masters, path) as worker:
            lock = await acquire(worker, masters, 20)
            async with manager_of(masters, other_path) as heartbeat:
                seen = {
                    "fetched": await heartbeat.get_lock("res", lock.id),
                    "constructed": Lock(heartbeat, "res", lock.id, None, valid=True),
                    "itself": lock,
                }[given]
                await heartbeat.extend(seen, 60)
                assert await heartbeat.get_active_locks() == []
            assert sorted(pttls_of(masters, "res"))[1] > 50_000
            assert await worker.get_active_locks() == [lock]
        assert are_clean(masters)

    run(main())


@both_paths
@both_other_paths
@pytest.mark.parametrize("seconds", [20, None], ids=["timeout", "renewed"])
def test_another_manager_unlocks_a_lock_and_ends_its_renewal(
    masters, run, path, other_path, seconds
):
    async def main():
        async with manager_of(masters, path) as taker, manager_of(masters, other_path) as other:
            tasks = asyncio.all_tasks()
            lock = await acquire(taker, masters, seconds)
            await other.unlock(lock)
            assert not lock.valid
            await soon(lambda: are_clean(masters) and asyncio.all_tasks() == tasks)

    run(main())


@both_paths
def test_an_identifier_that_is_no_str_finds_and_acquires_no_lock(masters, run, path):
    async def main():
        async with manager_of(masters, path) as manager:
            await manager.lock("res", 20)
            with pytest.raises(TypeError, match="lock_identifier: expected a str, not NoneType"):
                await manager.get_lock("res", None)
            with pytest.raises(TypeError, match="lock_identifier: expected a str, not bytes"):
                await manager.lock("other", 20, b"worker")

    run(main())


@both_paths
@both_other_paths
def test_a_fetched_lock_outlasts_the_manager_that_has_extended_it(masters, run, path, other_path):
    async def main():
        async with manager_of(masters, path) as worker:
            lock = await acquire(worker, masters, 20)
            for call in "extend", "unlock":
                async with manager_of(masters, other_path) as heartbeat:
                    fetched = await heartbeat.get_lock("res", lock.id)
                    await fetched.extend()
                await getattr(worker, call)(fetched)
                assert fetched.valid is (call == "extend")
            await soon(lambda: are_clean(masters))

    run(main())


@both_paths
@both_other_paths
def test_destroy_releases_its_lost_lock_that_was_found_again(masters, run, path, other_path):
    async def main():
        async with manager_of(masters, other_path) as other:
            async with manager_of(masters, path) as worker:
                lock = await acquire(worker, masters, 20)
                for master in masters:
                    master.command("SET", "res", "rival")
                with pytest.raises(LockAcquiringError):
                    await lock.extend()
                assert await worker.is_locked("res")  # this follows the lost lock's deletes
                for master in masters:
                    master.command("SET", "res", lock.id, "EX", 60)
                await other.extend(lock)
                assert lock.valid
            await soon(lambda: are_clean(masters))

    run(main())
