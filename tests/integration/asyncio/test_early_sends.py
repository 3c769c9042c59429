"""A task's command leaves while the other tasks of its loop iteration still work.

The last task of each iteration blocks the loop until the server has the keys. So these tests fail
if the commands wait for the end of the iteration, however fast or slow the machine is.
"""

import asyncio
import itertools
import signal
import time
from functools import partial

import pytest
import redis.asyncio
from support.bridge import LOOPS, new_loop, ready, soon
from support.helpers import HOUR, are_clean, eventually, keys_of

from redlock_fast import asyncio as aio
from redlock_fast.compat import redis_lock_asyncio

TASKS = 4
# Longer than commands are gathered for this many tasks.
WORK_S = 0.005


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)


@pytest.fixture
def front(make_tls_front, server):
    return make_tls_front(server[0])


def start_requests(acquire, server, then=lambda tasks: None, keys=TASKS):
    """Start tasks that work and then acquire, all in the next loop iteration.

    One more task of that iteration blocks until the server has that many `keys`, and calls
    `then(tasks)`.
    """

    async def request(i):
        time.sleep(WORK_S)
        return await acquire(f"res {i}")

    async def last():
        try:
            eventually(lambda: len(keys_of(server)[0]) >= keys)
        finally:
            then(tasks)

    tasks = [asyncio.ensure_future(request(i)) for i in range(TASKS)]
    return tasks, asyncio.ensure_future(last())


def test_the_server_gets_a_command_before_its_long_loop_iteration_ends(run, server, front):
    async def main():
        async with ready([front]) as client:
            tasks, last = start_requests(partial(client.acquire, ttl=HOUR), server)
            await last
            for lock in await asyncio.gather(*tasks):
                assert await lock.release()

    run(main())
    assert are_clean(server)


def test_the_server_gets_a_group_of_commands_while_many_tasks_prepare_more(run, server):
    resumed = itertools.count(1)

    async def request(client, i):
        await client.acquire(f"first {i}", HOUR)
        if next(resumed) == 60:
            eventually(lambda: len(server[0].command("KEYS", "second *")) >= 20)
        return await client.acquire(f"second {i}", HOUR)

    async def main():
        async with ready(server) as client:
            assert all(await asyncio.gather(*[request(client, i) for i in range(200)]))

    run(main())


def test_the_server_gets_a_drop_ins_command_before_its_long_loop_iteration_ends(run, server):
    async def main():
        async with redis.asyncio.Redis.from_url(server.urls[0]) as client:

            async def acquire(name):
                lock = redis_lock_asyncio.Lock(client, name, timeout=3600)
                assert await lock.acquire()
                return lock

            await (await acquire("connects")).release()
            tasks, last = start_requests(acquire, server)
            await last
            for lock in await asyncio.gather(*tasks):
                await lock.release()

    run(main())
    assert are_clean(server)


def test_tasks_cancelled_in_the_iteration_of_their_send_leave_no_key(run, server, front):
    def cancel(tasks):
        for task in tasks:
            task.cancel()

    async def main():
        async with ready([front]) as client:
            tasks, last = start_requests(partial(client.acquire, ttl=HOUR), server, cancel)
            await last
            await asyncio.wait(tasks)
            assert all(task.cancelled() for task in tasks)
            await soon(lambda: are_clean(server))

    run(main())


@pytest.mark.parametrize("kind", LOOPS)
def test_ctrl_c_in_the_iteration_of_a_send_leaves_no_key(server, front, kind):
    client = aio.Redlock(front.url)

    async def block(name):
        async with client.lock(name, HOUR):
            await asyncio.Event().wait()

    async def main():
        async with client:
            await client.connect()
            tasks, last = start_requests(
                block, server, lambda _: signal.raise_signal(signal.SIGINT)
            )
            await asyncio.gather(last, *tasks)

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with (
            pytest.raises(KeyboardInterrupt),
            asyncio.Runner(loop_factory=partial(new_loop, kind)) as runner,
        ):
            runner.run(main())
    finally:
        signal.signal(signal.SIGINT, before)
    eventually(lambda: are_clean(server))


@pytest.mark.extra
@pytest.mark.versions
@pytest.mark.sampled
@pytest.mark.parametrize("kind", LOOPS)
@pytest.mark.parametrize("ending", ["next loop", "closed coroutines"])
def test_a_loop_closed_after_the_iteration_of_a_send_leaves_no_key(server, front, kind, ending):
    client = aio.Redlock(front.url)
    loop = new_loop(kind)
    loop.run_until_complete(client.connect())
    started = []

    def begin():
        acquire = partial(client.acquire, ttl=HOUR)
        # Only the first command is sure to be sent. If this process pauses after it, its reply is
        # overdue, and the client holds back the others.
        started.extend(start_requests(acquire, server, lambda _: loop.stop(), keys=1))
        front.down.holding = True  # uvloop polls once more before it stops

    loop.call_soon(begin)
    loop.run_forever()
    loop.close()
    front.heal()
    tasks, last = started
    assert last.result() is None
    for task in tasks:
        assert not task.done()
        task._log_destroy_pending = False
        if ending == "closed coroutines":
            task.get_coro().close()

    asyncio.run(client.aclose())
    eventually(lambda: are_clean(server))
