"""Callers that wait for a lock that they hold, and locks that are dropped without a release.

An endless wait for one's own lock raises only if no other thread or task could release that lock.
"""

import asyncio
import contextlib
import gc
import math
import threading
from typing import Any

import pytest
from support.bridge import ready, soon
from support.facades import HANG_S, Threads
from support.helpers import HOUR, are_clean, eventually, in_child, ms

from redlock_fast import LockLost, Redlock


@pytest.fixture
def no_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("outer", ["within", "decorated"])
def test_an_endless_wait_inside_a_block_of_the_same_lock_raises_runtime_error(api, masters, outer):
    client = api.client(masters)
    for inner in (
        lambda: client.acquire("job", HOUR, wait=math.inf),
        lambda: client.acquire(b"job", HOUR, wait=math.inf, fair=True),
        lambda: api.within(client.lock("job", wait=math.inf), pytest.fail),
        lambda: api.decorated(client.lock("job", wait=math.inf), pytest.fail),
    ):
        with pytest.raises(RuntimeError, match="'job'.*very thread or task"):
            api.start(getattr(api, outer), client.lock("job"), inner).result(HANG_S)
        assert api.call(client.stats)["waiting"] == 0
        eventually(lambda: are_clean(masters))


@pytest.mark.parametrize("wait", [0, None, 30])
def test_a_limited_wait_for_the_callers_own_lock_returns_none(api, masters, wait):
    client = api.client(masters, retry_delay=10)
    outer = client.lock("job")
    assert api.call(api.within, outer, lambda: client.acquire("job", HOUR, wait=wait)) is None


@pytest.mark.extra
@pytest.mark.parametrize("options", [{"renew": False}, {"max_hold": 400}], ids=str)
def test_an_endless_wait_for_the_callers_own_lock_succeeds_if_that_lock_will_expire(
    api, masters, options
):
    client = api.client(masters, retry_delay=10)
    keep_going = {} if isinstance(api, Threads) else {"cancel": False}
    outer = client.lock("job", ms(300), **options, **keep_going)
    with pytest.raises(LockLost):
        api.call(api.within, outer, lambda: client.acquire("job", HOUR, wait=math.inf))
    assert api.call(client.stats)["acquired"] == 2


def hold_and_wait(client, how, give):
    """Hold a lock, `give` away a function that releases it, and wait for the same lock."""
    context = client.lock("job")
    if how == "as":
        with context as lock:
            give(lock.release)
            return client.acquire("job", HOUR, wait=math.inf)
    if how == "acquire":
        give(client.acquire("job", HOUR, renew=True).release)
    elif how == "enter":
        context.__enter__()
        give(lambda: context.__exit__(None, None, None))
    else:

        @contextlib.contextmanager
        def dependency():
            with context:
                yield

        stack = contextlib.ExitStack()
        stack.enter_context(dependency() if how == "generator" else context)
        give(stack.close)
    return client.acquire("job", HOUR, wait=math.inf)


async def hold_and_wait_in_a_task(client, how, give):
    context = client.lock("job")
    if how == "as":
        async with context as lock:
            give(lock.release)
            return await client.acquire("job", HOUR, wait=math.inf)
    if how == "acquire":
        give((await client.acquire("job", HOUR, renew=True)).release)
    elif how == "enter":
        await context.__aenter__()
        give(lambda: context.__aexit__(None, None, None))
    else:

        @contextlib.asynccontextmanager
        async def dependency():
            async with context:
                yield

        stack = contextlib.AsyncExitStack()
        await stack.enter_async_context(dependency() if how == "generator" else context)
        give(stack.aclose)
    return await client.acquire("job", HOUR, wait=math.inf)


@pytest.mark.parametrize("how", ["acquire", "as", "enter", "stack", "generator"])
def test_a_wait_for_the_callers_own_lock_only_warns_if_other_code_can_release_it(
    api, masters, caplog, how
):
    client, given = api.client(masters), []
    caller = hold_and_wait if isinstance(api, Threads) else hold_and_wait_in_a_task
    waiter = api.start(caller, client, how, given.append)
    eventually(lambda: waiter.done() or "'job'" in caplog.text)
    api.call(given[0])
    assert waiter.result(HANG_S) is not None
    assert [r.levelname for r in caplog.records if "'job'" in r.getMessage()] == ["WARNING"]


def test_a_wait_for_the_lock_of_another_local_caller_logs_no_warning(api, masters, caplog):
    client = api.client(masters)
    block = api.block(client.lock("job"))
    assert block.lock is not None
    waiter = api.start(client.acquire, "job", HOUR, wait=math.inf)
    eventually(lambda: api.call(client.stats)["waiting"])
    assert not caplog.records  # before the release, which warns if its reply takes 50 ms
    block.leave()
    assert waiter.result(HANG_S) is not None


@pytest.mark.usefixtures("no_collector")
@pytest.mark.extra
def test_a_dropped_lock_expires_without_a_garbage_collection(api, masters, caplog):
    client = api.client(masters)
    api.call(client.acquire, "a", ms(450), renew=True)
    api.call(client.start_renewal, api.call(client.acquire, "b", ms(450)), on_lost=lambda *_: None)
    enter = "__enter__" if isinstance(api, Threads) else "__aenter__"
    api.call(getattr(client.lock("c", ms(450)), enter))
    eventually(lambda: are_clean(masters))
    assert all(caplog.text.count(f"{name!r} was dropped without a release") == 1 for name in "abc")


async def stream(context):
    async with context as lock:
        yield lock


@pytest.mark.usefixtures("no_collector")
@pytest.mark.extra
def test_the_block_of_a_failed_task_is_not_renewed(run, masters):
    async def respond(context, error):
        body = stream(context)
        await anext(body)
        raise error

    async def main():
        async with ready(masters) as client:
            # The failed tasks' tracebacks keep the generators, and so their blocks, alive.
            tasks = [
                asyncio.create_task(respond(client.lock(name, ms(450), cancel=cancel), error))
                for error in (ConnectionResetError, asyncio.CancelledError)
                for cancel in (True, False)
                for name in [f"{error.__name__}:{cancel}"]
            ]
            await asyncio.wait(tasks)
            assert client.stats()["acquired"] == len(tasks)
            await soon(lambda: are_clean(masters))
            await asyncio.gather(*tasks, return_exceptions=True)

    run(main())


@pytest.mark.extra
def test_a_block_stays_renewed_after_the_task_that_entered_it_has_finished(run, masters):
    # Async fixtures enter a block in a task that then finishes.
    async def main():
        async with ready(masters) as client, contextlib.AsyncExitStack() as stack:
            source = stream(client.lock("a", 1000))
            stack.push_async_callback(source.aclose)
            first = await asyncio.ensure_future(anext(source))
            second = await asyncio.create_task(stack.enter_async_context(client.lock("b", 1000)))
            await asyncio.sleep(0)
            gc.collect()
            await soon(lambda: client.stats()["extended"] >= 6)
            assert first.held
            assert second.held

    run(main())


def test_a_reused_thread_id_is_not_mistaken_for_a_self_deadlock(client: Redlock) -> None:
    """A new thread may wait for a lock that a finished thread with the same ID acquired."""
    first: list[Any] = []
    numbers: list[int] = []
    got: list[Any] = []

    def take() -> None:
        numbers.append(threading.get_ident())
        first.append(client.acquire("res", HOUR, renew=True))

    def wait() -> None:
        numbers.append(threading.get_ident())
        if numbers[-1] == numbers[0]:
            got.append(client.acquire("res", 1000, wait=math.inf))

    # This lock starts the client's renewal threads now, so that they cannot take the finished
    # thread's ID.
    with client.lock("other"):
        thread = threading.Thread(target=take)
        thread.start()
        thread.join()
        while numbers[0] not in numbers[1:]:
            assert len(numbers) < 1000
            thread = threading.Thread(target=wait)
            thread.start()
            thread.join(0.1)
        assert client.release(first[0])
        thread.join()
        assert got[0]


def test_a_forked_child_can_wait_for_a_lock_that_its_parent_holds(client: Redlock) -> None:
    lock = client.acquire("res", HOUR, renew=True)
    assert lock
    timer = threading.Timer(0.2, lock.release)
    timer.start()

    def work() -> None:
        mine = client.acquire("res", 1000, wait=math.inf)
        assert mine
        assert client.release(mine)

    in_child(work)
    timer.join()
