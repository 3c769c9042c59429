"""A task that waits in a block when its event loop is closed can never release its lock."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from support.helpers import HOUR, are_clean, clients_of, eventually, is_renewed, occupy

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


@pytest.mark.extra
@pytest.mark.versions
def test_the_names_that_a_waiting_group_has_taken_expire_with_its_loop(masters):
    client, tasks = Redlock(masters[0].url), []
    occupy([masters[0]], "b")

    async def main():
        tasks.append(asyncio.create_task(hold(client.lock_all(["a", "b"], 1000, wait=HOUR), None)))
        while not client.stats()["waiting"]:
            await asyncio.sleep(0.005)

    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)
    loop.run_until_complete(main())
    loop.close()
    eventually(lambda: not masters[0].command("EXISTS", "a"))
    asyncio.run(client.aclose())


def test_a_closed_client_disconnects_after_its_last_block_although_its_loop_stops(masters):
    async def main():
        async with client.lock("res"):
            await client.aclose()

    client = Redlock(masters[0].url)
    with asyncio.Runner() as runner:
        runner.run(main())
        eventually(lambda: not clients_of(masters[0]))
