"""Many callers of one client on one lock

Threads or tasks share a client with five servers, and release the lock as soon as they have it.
*Idle waiters* wait for a lock that another client keeps.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from bench.harness.measure import TTL, memory
from bench.harness.processes import Ready, in_processes
from bench.harness.section import Effort, Figure, Item
from bench.harness.servers import usage
from redlock_fast import Redlock
from redlock_fast.asyncio import Redlock as AsyncRedlock
from redlock_fast.testing import LocalMasters

ORDER = None


def tasks(urls: list[str], effort: Effort, ready: Ready) -> float:
    """How often per second one lock is granted, while 100 tasks of one client compete for it."""

    async def work(client: AsyncRedlock, end: float) -> int:
        count = 0
        while not count or time.monotonic() < end:
            async with client.lock("shared", wait=30_000):
                count += 1
                await asyncio.sleep(0)
        return count

    async def main() -> float:
        async with AsyncRedlock(urls, **effort.options) as client:
            await client.connect()
            start = ready()
            end = start + 5 * effort.seconds
            counts = await asyncio.gather(*(work(client, end) for _ in range(100)))
            return sum(counts) / (time.monotonic() - start)

    return asyncio.run(main())


def threads(urls: list[str], effort: Effort, ready: Ready) -> float:
    """How often per second one lock is granted, while 32 threads of one client compete for it."""

    def work(end: float) -> int:
        count = 0
        while not count or time.monotonic() < end:
            with client.lock("shared", wait=30_000):
                count += 1
        return count

    with Redlock(urls, **effort.options) as client, ThreadPoolExecutor(32) as pool:
        client.connect()
        start = ready()
        return sum(pool.map(work, [start + 5 * effort.seconds] * 32)) / (time.monotonic() - start)


async def idle(servers: LocalMasters, effort: Effort) -> list[Figure]:
    seconds = 15 * effort.seconds
    async with (
        AsyncRedlock(servers.urls, **effort.options) as holder,
        AsyncRedlock(servers.urls, **effort.options) as client,
        holder.lock("idle", 60_000),
    ):
        await client.connect()
        before = memory()
        waiters = [
            asyncio.ensure_future(client.acquire("idle", TTL, wait=60_000)) for _ in range(1000)
        ]
        await asyncio.sleep(seconds / 3)
        size, used, cpu = memory() - before, usage(servers[0]), time.process_time()
        await asyncio.sleep(seconds)
        cpu, used = time.process_time() - cpu, usage(servers[0]) - used
        for waiter in waiters:
            waiter.cancel()
        await asyncio.gather(*waiters, return_exceptions=True)
    return [
        Figure("1,000 idle waiters: CPU time", 100 * cpu / seconds, "% of a core"),
        Figure("1,000 idle waiters: commands per second and server", used["commands"] / seconds),
        Figure("Memory per idle waiter, including its task", size / len(waiters), "bytes"),
    ]


def run(effort: Effort) -> Iterator[Item]:
    with LocalMasters(5) as servers:
        for label, crowd in (("100 tasks", tasks), ("32 threads", threads)):
            work = partial(crowd, servers.urls, effort)
            yield Figure(label, in_processes(1, work), "holds/s")
            rates = in_processes(2, work)
            yield Figure(f"2 processes of {label}", sum(rates), "holds/s")
            yield Figure(
                f"2 processes of {label}: smaller share", 100 * min(rates) / sum(rates), "%"
            )
        yield from asyncio.run(idle(servers, effort))
