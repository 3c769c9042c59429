"""Every loss is reported: by one log record, to every observer, and as `LockLost`."""

import asyncio
import contextlib
import logging
from concurrent.futures import Future

import pytest
from support.bridge import ready, soon
from support.facades import HANG_S, Tasks
from support.helpers import HOUR, all_have, eventually, in_time, ms, vacate

from redlock_fast import LockLost

TTL = ms(450)


def losses(caplog, name="job"):
    """The levels of the records that report the loss of this lock."""
    text = f"lock {name!r} was lost"
    return [record.levelno for record in caplog.records if text in record.getMessage()]


@pytest.mark.extra
def test_any_loss_reaches_on_lost_wait_lost_the_log_and_the_block_exit(
    api, masters, make_proxy, caplog
):
    def observe(name, client, **options):
        told = Future()
        context = client.lock(name, 1000, on_lost=lambda _, why: told.set_result(why), **options)
        block = api.block(context)
        all_have(masters, name, block.lock.token)
        cases[name] = block, told, [api.start(block.lock.wait_lost) for _ in range(3)]

    cases = {}
    proxies = [make_proxy(master) for master in masters]
    client, closed, cut_off = api.client(masters), api.client(masters), api.client(proxies)
    observe("deleted", client)
    vacate(masters, "deleted")
    observe("max_hold", client, max_hold=1000)
    observe("not renewed", client, renew=False)
    observe("closed", closed, max_hold=1000)
    observe("closed, not renewed", closed, renew=False)
    api.close(closed)
    observe("no replies", cut_off)  # the lock expires before its renewal times out
    for proxy in proxies:
        proxy.down.holding = True
    eventually(lambda: all(told.done() for _, told, _ in cases.values()), in_time(1000))
    for proxy in proxies:
        proxy.heal()
    for name, (block, told, watchers) in cases.items():
        assert told.result() == ("foreign" if name == "deleted" else "expired")
        assert [watcher.result(HANG_S) for watcher in watchers] == [True] * 3
        if isinstance(api, Tasks):
            block.ended.exception(HANG_S)  # wait until the loss has cancelled the block
        with pytest.raises(LockLost) as caught:
            block.leave()
        assert caught.value.reason == told.result()
        assert losses(caplog, name) == [logging.WARNING]


@pytest.mark.parametrize("cause", ["deleted", "expired"])
def test_a_loss_is_logged_once_whichever_call_finds_it(api, masters, caplog, cause):
    client = api.client(masters)
    verbs = {
        "extend": lambda lock: api.call(lock.extend),
        "release": lambda lock: api.call(lock.release),
        "extend_many": lambda lock: api.call(client.extend_many, [lock])[0],
        "release_many": lambda lock: api.call(client.release_many, [lock])[0],
    }
    for name, first in verbs.items():
        lock = api.call(client.acquire, name, HOUR)
        all_have(masters, name, lock.token)
        if cause == "deleted":
            vacate(masters, name)
        else:
            api.call(lock.extend, ms(30))
            assert api.call(lock.wait_lost)
        assert not first(lock)
        assert losses(caplog, name) == [logging.WARNING]
        assert not any(verb(lock) for verb in verbs.values())
        assert losses(caplog, name) == [logging.WARNING]
    assert api.call(client.stats)["lost"] == len(verbs)


@pytest.mark.parametrize("end", ["lost", "shortened", "released", "detached"])
def test_all_concurrent_calls_of_wait_lost_return_when_the_lock_ends(api, masters, caplog, end):
    lock = api.call(api.client(masters).acquire, "job", HOUR)
    all_have(masters, "job", lock.token)
    watchers = [api.start(lock.wait_lost, 2 * HANG_S * 1000) for _ in range(3)]
    assert not api.call(lock.wait_lost, 20)  # a call that times out must not affect the other three
    if end == "lost":
        vacate(masters, "job")
        api.call(lock.extend)
    elif end == "shortened":
        api.call(lock.extend, ms(50))
    else:
        api.call(lock.release if end == "released" else lock.detach)
    lost = end in ("lost", "shortened")
    assert [watcher.result(HANG_S) for watcher in watchers] == [lost] * 3
    assert lost or not losses(caplog)


def test_closing_a_generator_whose_lock_was_lost_raises_lock_lost(client, masters, caplog):
    def rows():
        with client.lock("job", TTL) as lock:
            yield lock

    with pytest.raises(LockLost), contextlib.closing(rows()) as source:
        lock = next(source)
        all_have(masters, "job", lock.token)
        vacate(masters, "job")
        assert lock.wait_lost()
    eventually(lambda: losses(caplog) == [logging.WARNING])


def lose(masters, lock):
    all_have(masters, lock.resource, lock.token)
    vacate(masters, lock.resource)


async def stream(context, masters):
    async with context as lock:
        lose(masters, lock)
        yield lock


@pytest.mark.parametrize("cancel", [True, False])
def test_closing_an_async_generator_whose_lock_was_lost_raises_lock_lost(
    run, masters, caplog, cancel
):
    async def main():
        async with ready(masters) as client:
            source = stream(client.lock("job", TTL, cancel=cancel), masters)
            with pytest.raises(LockLost):
                async with contextlib.aclosing(source):
                    lock = await anext(source)
                    await (asyncio.Future() if cancel else lock.wait_lost())
            assert asyncio.current_task().cancelling() == 0

    run(main())
    assert losses(caplog) == [logging.WARNING]


def test_a_generator_advanced_by_different_tasks_raises_lock_lost_after_a_loss(
    run, masters, caplog
):
    async def main():
        async with ready(masters) as client:
            source = stream(client.lock("job", TTL), masters)
            await asyncio.ensure_future(anext(source))
            await soon(lambda: losses(caplog))
            with pytest.raises(LockLost):
                await asyncio.ensure_future(anext(source))

    run(main())
    assert losses(caplog) == [logging.WARNING]


@pytest.mark.parametrize("parent", ["in the body", "at the exit"])
def test_a_loss_cancels_an_inner_task_group_and_raises_lock_lost(run, masters, caplog, parent):
    async def main():
        async with ready(masters) as client:
            with pytest.raises(LockLost):
                async with client.lock("job", TTL) as lock, asyncio.TaskGroup() as group:
                    child = group.create_task(asyncio.Event().wait())
                    lose(masters, lock)
                    if parent == "in the body":
                        await asyncio.Future()
            assert child.cancelled()
            assert asyncio.current_task().cancelling() == 0

    run(main())
    assert losses(caplog) == [logging.WARNING]


def test_a_loss_after_a_swallowed_cancellation_raises_lock_lost(run, masters):
    # The task's `cancelling()` count stays raised. The block must not take that for a cancellation
    # from outside, which would hide the LockLost.
    async def main():
        async with ready(masters) as client:
            with pytest.raises(LockLost):
                async with client.lock("job", TTL) as lock:
                    asyncio.current_task().cancel()
                    with contextlib.suppress(asyncio.CancelledError):
                        await asyncio.Future()
                    assert asyncio.current_task().cancelling() == 1
                    lose(masters, lock)
                    await asyncio.Future()

    run(main())


def test_a_loss_in_a_child_task_fails_its_task_group(run, masters):
    async def child(client):
        async with client.lock("job", TTL) as lock:
            lose(masters, lock)
            await asyncio.Future()

    async def main():
        async with ready(masters) as client:
            with pytest.RaisesGroup(LockLost):
                async with asyncio.TaskGroup() as group:
                    group.create_task(child(client))

    run(main())


def test_wait_lost_can_be_called_before_an_earlier_call_has_returned(run, masters):
    async def main():
        async with ready(masters) as client:
            lock = await client.acquire("job", HOUR)
            first = asyncio.create_task(lock.wait_lost())
            await asyncio.sleep(0)
            await lock.release(confirm=False)
            assert [await lock.wait_lost(), await first] == [False, False]

    run(main())
