"""The SUBSCRIBE and UNSUBSCRIBE commands of one loop iteration are sent in one socket write.

None is lost if the loop closes first.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.helpers import eventually

from redlock_fast.asyncio import Redlock


@pytest.fixture
def master(make_local_masters):
    return make_local_masters(1)[0]


def channels(master):
    return set(master.command("PUBSUB", "CHANNELS"))


def listen(client, channel):
    client._driver.subscriber.listen(channel, b"key", lambda *_: None)


async def until_subscribed(client, master, wanted):
    await client.connect()
    async with asyncio.timeout(20):
        while channels(master) != wanted:
            await asyncio.sleep(0.005)


@pytest.fixture
def subscribed(master):
    """Yield a client that is subscribed to the channel "old", and its stopped loop."""
    client, loop = Redlock(master.url), asyncio.new_event_loop()
    loop.run_until_complete(client.connect())
    listen(client, b"old")
    loop.run_until_complete(until_subscribed(client, master, {b"old"}))
    yield client, loop
    loop.close()
    asyncio.run(client.aclose())


def test_changes_leave_together_after_their_loop_iteration(subscribed, master):
    client, loop = subscribed
    new = {b"new %d" % i for i in range(20)}

    async def change():
        for channel in new:
            listen(client, channel)
            assert channels(master) == {b"old"}
        await until_subscribed(client, master, {b"old", *new})

    loop.run_until_complete(change())


def test_a_change_leaves_at_once_while_the_loop_is_stopped(subscribed, master):
    subscribed[0]._driver.subscriber.ignore(b"old", False)
    eventually(lambda: not channels(master))


@pytest.mark.parametrize("then", ["runs again", "is replaced", "moves to another thread"])
def test_changes_in_a_loops_last_iteration_are_not_lost(subscribed, master, then):
    client, loop = subscribed
    loop.call_soon(listen, client, b"new")
    loop.call_soon(client._driver.subscriber.ignore, b"old", False)
    loop.stop()
    loop.run_forever()
    check = until_subscribed(client, master, {b"new"})
    if then == "runs again":
        loop.run_until_complete(check)
    elif then == "is replaced":
        loop.close()
        asyncio.run(check)
    else:
        with ThreadPoolExecutor() as pool:
            pool.submit(loop.run_until_complete, check).result()
    assert channels(master) == {b"new"}
