"""A thousand clients on one name

With hundreds of clients on one name, the queue costs the server more and the rate falls. Each
client holds the lock for 1 ms, and the figures include connecting.
"""

from __future__ import annotations

import asyncio
import resource
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import redis
import redis.asyncio
import redis_lock

from bench.harness.processes import Ready, in_processes
from bench.harness.section import Effort, Figure, Item, Table, Unavailable
from bench.harness.servers import usage
from redlock_fast.asyncio import Redlock
from redlock_fast.testing import LocalMaster, LocalMasters

ORDER = 57
PROCESSES = 4
WORK_S = 0.001


def ours(url: str, clients: int, effort: Effort, ready: Ready) -> int:
    """How many holds began in time."""

    async def work(end: float) -> int:
        holds = 0
        async with Redlock(url, **effort.options) as client:
            while time.monotonic() < end:
                async with client.lock("name", wait=60_000):
                    if time.monotonic() < end:
                        await asyncio.sleep(WORK_S)
                        holds += 1
        return holds

    async def main(end: float) -> int:
        return sum(await asyncio.gather(*(work(end) for _ in range(clients))))

    return asyncio.run(main(ready() + 40 * effort.seconds))


def peer(url: str, clients: int, effort: Effort, ready: Ready) -> int:
    """The same for python-redis-lock."""

    def work(end: float) -> int:
        holds = 0
        with redis.Redis.from_url(url, socket_timeout=None) as client:
            while time.monotonic() < end:
                with redis_lock.Lock(client, "name", expire=10):
                    if time.monotonic() < end:
                        time.sleep(WORK_S)
                        holds += 1
        return holds

    with ThreadPoolExecutor(clients) as pool:
        return sum(pool.map(work, [ready() + 40 * effort.seconds] * clients))


def contend(
    worker: Callable[[str, int, Effort, Ready], int], clients: int, effort: Effort
) -> tuple[float, float]:
    """Holds per second, and the server's CPU time per hold in µs."""
    with LocalMasters(1) as (server,):
        before = usage(server)
        work = partial(worker, server.url, clients // PROCESSES, effort)
        holds = max(sum(in_processes(PROCESSES, work)), 1)
        return holds / (40 * effort.seconds), (usage(server) - before)["cpu_us"] / holds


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
    few, many, herd = (4, 8, 12) if effort.smoke else (40, 400, 1000)
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= descriptors < 4 * herd:
        raise Unavailable(f"it needs {4 * herd} file descriptors")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(4 * herd, 1024), descriptors))
    found = {count: contend(ours, count, effort) for count in (few, many, herd)}
    rival = contend(peer, herd, effort)
    rows = [["redlock_fast", count, *outcome] for count, outcome in found.items()]
    rows.append(["python-redis-lock", herd, *rival])
    yield Table(["Client", "Clients", "Locks/s", "Server CPU per lock (µs)"], rows)
    growth = found[many][1] / found[few][1]
    yield Figure(f"Server CPU time per hold, {many} / {few} clients", growth, at_most=1.5)
    ratio = found[herd][0] / rival[0]
    yield Figure(f"{herd:,} clients: rate / python-redis-lock", ratio, at_least=0.85)
    with LocalMasters(1) as (server,):
        mine, theirs = (asyncio.run(wait_for_names(server, own, effort)) for own in (True, False))
    yield Figure("Many names: client CPU time", mine[0], "% of a core")
    yield Figure("Many names: client CPU time / redis-py", mine[0] / theirs[0], at_most=0.2)
    yield Figure(
        "Many names: server CPU time / redis-py", mine[1] / max(theirs[1], 0.01), at_most=1
    )
