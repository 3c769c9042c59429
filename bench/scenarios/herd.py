"""A thousand clients on one name

A long queue costs the server more, so the rate falls. Each client holds the lock for 1 ms, and the
figures include connecting.
"""

from __future__ import annotations

import asyncio
import resource
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import redis
import redis_lock

from bench.harness.processes import Ready, in_processes
from bench.harness.section import Effort, Figure, Item, Table, Unavailable
from bench.harness.servers import usage
from redlock_fast.asyncio import Redlock
from redlock_fast.testing import LocalMasters

ORDER = 57
PROCESSES = 4
WORK_S = 0.001


def ours(url: str, clients: int, effort: Effort, ready: Ready) -> int:
    """Let `clients` asyncio clients compete for one lock. Returns how often they got it in time."""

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
    """Like `ours`, with python-redis-lock and a thread for each client."""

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
    """Return the locks granted per second, and the server's CPU time per lock in µs."""
    with LocalMasters(1) as (server,):
        before = usage(server)
        work = partial(worker, server.url, clients // PROCESSES, effort)
        holds = max(sum(in_processes(PROCESSES, work)), 1)
        return holds / (40 * effort.seconds), (usage(server) - before)["cpu_us"] / holds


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
