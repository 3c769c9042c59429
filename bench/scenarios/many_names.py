"""Waiting for many names

The tasks of one client wait for 5,000 locks that stay held.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from functools import partial

import redis.asyncio

from bench.harness.section import Effort, Figure, Item
from bench.harness.servers import usage
from redlock_fast.asyncio import Redlock
from redlock_fast.testing import LocalMaster, LocalMasters

ORDER = None


async def wait_for_names(server: LocalMaster, native: bool, effort: Effort) -> tuple[float, float]:
    """The shares of a core that the client and the server use, in %."""
    names = [f"name:{i}" for i in range(50 if effort.smoke else 5000)]
    server.command("MSET", *[word for name in names for word in (name, "held")])
    if native:
        client = Redlock(server.url, **effort.options)
        lock = partial(client.lock, wait=60_000)
    else:
        pool = redis.asyncio.BlockingConnectionPool.from_url(server.url)
        client = redis.asyncio.Redis.from_pool(pool)
        lock = partial(client.lock, timeout=10)

    async def work(name: str) -> None:
        async with lock(name):
            pass

    async with client:
        waiters = asyncio.gather(*map(work, names))
        await asyncio.sleep(20 * effort.seconds)
        start, own, before = time.monotonic(), time.process_time(), usage(server)
        await asyncio.sleep(15 * effort.seconds)
        own, used = time.process_time() - own, (usage(server) - before)["cpu_us"] / 1e6
        seconds = time.monotonic() - start
        server.command("DEL", *names)
        await waiters
    return 100 * own / seconds, 100 * used / seconds


def run(effort: Effort) -> Iterator[Item]:
    with LocalMasters(1) as (server,):
        mine, theirs = (asyncio.run(wait_for_names(server, own, effort)) for own in (True, False))
    yield Figure("Many names: client CPU time", mine[0], "% of a core")
    yield Figure("Many names: client CPU time / redis-py", mine[0] / theirs[0], at_most=0.2)
    yield Figure(
        "Many names: server CPU time / redis-py", mine[1] / max(theirs[1], 0.01), at_most=1
    )
