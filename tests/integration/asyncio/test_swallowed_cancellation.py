"""A lost lock stops its asyncio block, even if the block swallows the cancellation."""

import asyncio
import contextlib
import time

import pytest
from support.bridge import ready
from support.helpers import HOUR, SLACK_MS

from redlock_fast import LockLost
from redlock_fast.testing import lose

# Each test waits for the grace, so it runs all its blocks side by side.
pytestmark = pytest.mark.extra
GRACE_S = 5


async def leader(failed_rollbacks=1):
    """Work for ever, and retry after a rollback whose error has replaced the cancellation."""
    for _ in range(failed_rollbacks):
        with contextlib.suppress(ConnectionError):
            try:
                await asyncio.Future()
            finally:
                raise ConnectionError
    while True:
        await asyncio.sleep(0.1)


async def in_a_group(work=leader):
    async with asyncio.TaskGroup() as group:
        group.create_task(work())


@contextlib.asynccontextmanager
async def workers():
    async with asyncio.TaskGroup() as group:
        yield group


async def in_a_context_manager():
    async with workers() as group:
        group.create_task(leader())


async def after_a_swallowed_cancellation():
    asyncio.current_task().cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.Future()
    await leader()


SHAPES = {
    "plain": leader,
    "two rollbacks": lambda: leader(2),
    "awaited task": lambda: asyncio.create_task(leader()),
    "gather": lambda: asyncio.gather(leader(), leader()),
    "wait_for": lambda: asyncio.wait_for(leader(), 3600),
    "group": in_a_group,
    "group in a group": lambda: in_a_group(in_a_group),
    "group in an awaited task": lambda: asyncio.create_task(in_a_group()),
    "group under gather": lambda: asyncio.gather(in_a_group()),
    "group in a context manager": in_a_context_manager,
}
KINDS = {
    "try_lock": lambda client, name: client.try_lock(name),
    "lock_all": lambda client, name: client.lock_all([name, "other"]),
    "semaphore": lambda client, name: client.semaphore(name, 2),
    "read_lock": lambda client, name: client.read_lock(name),
    "reentrant": lambda client, name: client.lock(name, reentrant=True),
}


async def seconds_until_lock_lost(context, work):
    with pytest.raises(LockLost):
        async with context as lock:
            asyncio.get_running_loop().call_later(0.05, lose, lock)
            began = time.monotonic()
            await work()
    return time.monotonic() - began


def test_a_block_that_goes_on_is_cancelled_again_after_the_grace(run, masters, caplog):
    async def trial(context, work):
        took = await seconds_until_lock_lost(context, work)
        assert asyncio.current_task().cancelling() == 0
        await asyncio.sleep(1.2)  # a cancellation after the block's end would arrive here
        return took

    async def main():
        async with ready(masters) as client:
            token = await (await client.acquire("adopted", HOUR)).detach()
            times = await asyncio.gather(
                trial(client.adopted_lock("adopted", token, HOUR), leader),
                *[trial(client.lock(name), work) for name, work in SHAPES.items()],
                *[trial(make(client, name), leader) for name, make in KINDS.items()],
                seconds_until_lock_lost(client.lock("swallowed"), after_a_swallowed_cancellation),
            )
        assert GRACE_S <= min(times) <= max(times) < GRACE_S + 2 + SLACK_MS / 1000
        assert caplog.text.count("cancelling it again") == len(times)

    run(main())


def test_work_that_declines_the_cancellation_or_does_not_belong_to_the_block_goes_on(run, masters):
    async def slow(name):
        await asyncio.sleep(GRACE_S + 1.3)
        ended.add(name)

    async def cleans_up(name):
        try:
            await asyncio.Future()
        finally:
            await slow(name)

    async def declines():
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Future()
        asyncio.current_task().uncancel()
        await slow("uncancel")

    async def stops_its_own_task(name):
        task = asyncio.create_task(cleans_up(name))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])

    async def shields(task):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.shield(task)
        await asyncio.shield(task)

    async def main():
        async with ready(masters) as client:
            shielded = asyncio.create_task(stops_its_own_task("shield"))
            await asyncio.gather(
                seconds_until_lock_lost(client.lock("a"), declines),
                seconds_until_lock_lost(client.lock("b", cancel=False), lambda: slow("no cancel")),
                seconds_until_lock_lost(client.lock("c"), lambda: shields(shielded)),
                stops_its_own_task("another task's"),
                shielded,
            )

    ended = set()
    run(main())
    assert ended == {"uncancel", "no cancel", "shield", "another task's"}
