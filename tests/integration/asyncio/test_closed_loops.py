"""A task that waits in a block when its event loop is closed can never release its lock."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from support.helpers import are_clean, clients_of, eventually, is_renewed

from redlock_fast.asyncio import Redlock


@asynccontextmanager
async def entered_lock(client):
    async with await asyncio.create_task(client.acquire("entered", 1000, renew=True)):
        yield


async def hold(context, entered):
    async with context:
        entered.release()
        await asyncio.sleep(60)


@pytest.mark.parametrize("closes", [False, True])
def test_the_locks_of_a_task_whose_loop_is_closed_expire(masters, closes):
    client, tasks = Redlock(masters.urls), []

    async def main():
        entered = asyncio.Semaphore(0)
        contexts = client.lock("a", 1000), client.lock_all(["b", "c"], 1000), entered_lock(client)
        for context in *contexts, client.read_lock("d", 1000), client.semaphore("e", 1, 1000):
            tasks.append(asyncio.create_task(hold(context, entered)))
            await entered.acquire()
        if closes:
            await client.aclose()

    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)  # the tasks are destroyed while they are pending
    loop.run_until_complete(main())
    loop.close()
    eventually(lambda: are_clean(masters))
    asyncio.run(client.aclose())
    eventually(lambda: not any(map(clients_of, masters)))


def test_a_lock_without_a_block_stays_renewed_between_loops(masters):
    client = Redlock(masters[0].url)
    lock = asyncio.run(client.acquire("res", 1000, renew=True))
    eventually(is_renewed(masters[0], "res", 1000))
    assert asyncio.run(lock.release())
    asyncio.run(client.aclose())
