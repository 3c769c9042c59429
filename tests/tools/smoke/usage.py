"""Typical user code, for checking the public types. This file is never executed.

mypy (strict) and pyright check it against the sources (`make lint`) and against the installed wheel
(`make smoke`), which has types only if it includes `py.typed` and the stubs. Each line that must be
rejected has a type-ignore comment, and both checkers report such a comment if it is unused.
"""
# pyright: strict, reportMissingModuleSource=false, reportUnnecessaryTypeIgnoreComment=true

import asyncio
import math
from contextlib import AsyncExitStack
from datetime import timedelta
from typing import Any, assert_type

import redlock_fast
from redlock_fast import Lock, NoQuorum, NotAcquired, Redlock, Report
from redlock_fast import asyncio as aio
from redlock_fast.compat import redlock_py
from redlock_fast.testing import LocalMasters


def verbs(client: Redlock) -> None:
    lock = client.acquire("name", 10_000, wait=math.inf, renew=True)
    assert_type(lock, Lock | None)
    lock.release()  # type: ignore[union-attr]
    client.acquire("name", 1.5)  # type: ignore[arg-type]
    client.acquire(7, 1000)  # type: ignore[arg-type]
    if lock:
        assert_type(lock.resource, str | bytes)
        assert_type(lock.token, str)
        assert_type(lock.ttl, int)
        assert_type(lock.validity, float)
        assert_type(lock.remaining(), float)
        assert_type(lock.held, bool)
        assert_type(lock.lost, bool)
        assert_type(lock.wait_lost(100), bool)
        assert_type(lock.extend(timedelta(seconds=10)), bool)
        assert_type(lock.release(confirm=False), bool)
        assert_type(lock.release_pending, bool)
        assert_type(lock.detach(), str)
        assert_type(client.extend(lock, 1000), bool)
        assert_type(client.release(lock, confirm=True), bool)
        assert_type(client.owned(lock), bool)
        client.release("name")  # type: ignore[arg-type]
        client.start_renewal(lock, on_lost=lost, max_hold=timedelta(minutes=1))
        client.stop_renewal(lock)
        lock.raise_if_lost()
    locks = client.acquire_many(["a", b"b"], 10_000)
    assert_type(locks, list[Lock | None])
    held = [each for each in locks if each]
    assert_type(client.extend_many(held), list[bool])
    assert_type(client.release_many(held, confirm=False), list[bool])
    assert_type(client.locked(b"name"), bool)
    with client.adopted_lock("name", b"0" * 40, 1000) as adopted:
        assert_type(adopted, Lock)
    assert_type(client.release_token("name", "0" * 40), bool)
    assert_type(client.stats(), dict[str, Any])
    client.connect()
    client.close()


def lost(lock: Lock, reason: str) -> None: ...


def name_of(order: int) -> str:
    """A lock name for `@client.lock(name_of)`. Strict pyright would reject an untyped lambda."""
    return f"order:{order}"


def other_blocks(client: Redlock) -> redlock_fast.Context[Lock]:
    assert_type(client.holder("name"), redlock_fast.Holder | None)
    with client.try_lock("name") as lock:
        lock.extend()  # type: ignore[union-attr]
        if lock:
            assert_type(lock, Lock)

    @client.try_lock("name")
    def work() -> int:
        return 1

    assert_type(work(), int | None)
    with client.lock_all(["a", "b"]) as group:
        assert_type(group.locks["a"].extend(), bool)
    return client.semaphore("name", 3)


def habits(client: Redlock) -> None:
    client.lock("name").acquire()  # type: ignore[attr-defined]
    client.semaphore("name", 3).acquire()  # type: ignore[attr-defined]
    client.lock("name", timeout=10)  # type: ignore[call-arg]
    client.lock(7)  # type: ignore[arg-type]


def contexts(client: Redlock) -> int:
    with client.lock("name", on_lost=lost) as lock:
        assert_type(lock, Lock)
    client.lock(7)  # type: ignore[arg-type]
    client.lock(contexts)  # type: ignore[arg-type]

    @client.lock("name", ttl=timedelta(seconds=10))
    def work(amount: int, *, times: int = 1) -> int:
        return amount * times

    assert_type(work(1, times=2), int)
    work("1")  # type: ignore[arg-type]

    class Shop:
        @client.lock(name_of)
        def pay(self, order: int) -> str:
            return str(order)

    assert_type(Shop().pay(1), str)
    Shop().pay("1")  # type: ignore[arg-type]
    try:
        return work(2)
    except NotAcquired:
        return 0
    except NoQuorum as error:
        assert_type(error.reports, tuple[Report, ...])
        raise


async def coroutine_verbs(client: aio.Redlock) -> None:
    lock = await client.acquire("name", 10_000, wait=500)
    assert_type(lock, aio.Lock | None)
    await client.acquire("name", 1.5)  # type: ignore[arg-type]
    if lock:
        assert_type(lock.held, bool)
        assert_type(await lock.wait_lost(100), bool)
        assert_type(await lock.extend(timedelta(seconds=10)), bool)
        assert_type(await lock.release(confirm=False), bool)
        assert_type(await lock.detach(), str)
        assert_type(await client.extend(lock, 1000), bool)
        assert_type(await client.release(lock), bool)
        assert_type(await client.owned(lock), bool)
        client.start_renewal(lock, on_lost=lost_there)
        client.stop_renewal(lock)
    locks = await client.acquire_many(["a", b"b"], 10_000)
    assert_type(locks, list[aio.Lock | None])
    held = [each for each in locks if each]
    assert_type(await client.extend_many(held), list[bool])
    assert_type(await client.release_many(held), list[bool])
    assert_type(await client.locked(b"name"), bool)
    async with client.adopted_lock("name", b"0" * 40, 1000) as adopted:
        assert_type(adopted, aio.Lock)
    assert_type(await client.release_token("name", "0" * 40), bool)
    await client.connect()
    await client.aclose()


async def lost_there(lock: aio.Lock, reason: str) -> None: ...


async def coroutine_contexts(client: aio.Redlock) -> int:
    async with client.lock("name", ttl=10_000, cancel=False) as held:
        assert_type(held, aio.Lock)
    async with AsyncExitStack() as stack:
        assert_type(await stack.enter_async_context(client.lock("name")), aio.Lock)
        assert_type(await stack.enter_async_context(client.try_lock("name")), aio.Lock | None)
        await stack.enter_async_context(client.lock_all(["a", "b"]))
        await stack.enter_async_context(client.semaphore("name", 2))
        await stack.enter_async_context(client.read_lock("name"))

    @client.lock(name_of)
    async def work(order: int) -> int:
        return order

    class Shop:
        @client.lock("name")
        async def pay(self, order: int) -> str:
            return str(order)

    async with asyncio.TaskGroup() as group:
        assert_type(group.create_task(work(1)), asyncio.Task[int])
        assert_type(group.create_task(Shop().pay(1)), asyncio.Task[str])
        group.create_task(work("1"))  # type: ignore[arg-type]
    asyncio.create_task(work(2)).cancel()
    both = await asyncio.gather(work(3), work(4))
    assert_type(both, tuple[int, int])

    @client.lock("name")  # type: ignore[arg-type]
    def plain() -> None: ...

    return await work(1)


def main(client: aio.Redlock) -> None:
    @client.lock("name")
    async def work() -> int:
        return 1

    assert_type(asyncio.run(work()), int)


def drop_in() -> None:
    lock = redlock_py.Redlock(["redis://127.0.0.1"]).lock("name", 1000)
    if lock:
        assert_type(lock, redlock_py.Lock)
        assert_type(lock.validity, int)


def masters() -> None:
    with LocalMasters(5) as five, Redlock(five.urls) as client:
        assert_type(client, Redlock)
    assert_type(redlock_fast.__version__, str)
