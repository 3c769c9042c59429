"""What contended locks cost: hand-overs between processes and within one, and callers that wait.

    python bench/waiting.py [turns far crowd shares many idle]

turns   two processes take turns: from one's release to the other's grant
far     the same with 10 ms of round trip
crowd   100 tasks, and 32 threads, want one name; beside an `asyncio.Lock`
shares  two processes with such a crowd each
many    10 processes want one name: hand-overs, and tries for each
idle    1,000 tasks wait for a lock that is held for 10 s

Starts its own masters. (`bench/suite.py` measures uncontended locks.)
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import resource
import statistics
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import redlock_fast
import redlock_fast.asyncio
from bench.harness.relay import Relay
from bench.scenarios import handover as turns
from redlock_fast.testing import LocalMasters

SECONDS = 4.0
FAR_MS = 10
CONTEXT = multiprocessing.get_context("spawn")


def at_once(urls: list[str], count: int, work: Callable[..., Any]) -> list[Any]:
    """What `work` puts into a queue in each of some processes."""
    results = CONTEXT.Queue()
    until = time.time() + 1 + SECONDS
    processes = [CONTEXT.Process(target=work, args=(urls, until, results)) for _ in range(count)]
    for process in processes:
        process.start()
    found = [results.get() for _ in processes]
    for process in processes:
        process.join()
    return found


# -- between processes -----------------------------------------------------------------------------


def taking_turns(urls: list[str]) -> str:
    """From one process' release to the other's grant."""
    return turns.text_of([turns.measure("redlock_fast", urls, SECONDS)])


def want(urls: list[str], until: float, results: Any) -> None:
    """One thread that wants the lock all the time."""
    count = 0
    with redlock_fast.Redlock(urls) as client:
        client.connect()
        while time.time() < until:
            lock = client.acquire("many", 5000, wait=3000)
            if lock is not None:
                count += 1
                time.sleep(0.001)
                lock.release()
    results.put(count)


def many(masters: LocalMasters) -> str:
    """Hand-overs among ten processes, and what they cost the masters."""
    counts = at_once(masters.urls, 10, want)
    stats = masters[0].command("INFO", "commandstats").decode()
    tries = int(stats.partition("cmdstat_set:calls=")[2].partition(",")[0])
    total = sum(counts)
    return (
        f"{total / SECONDS:.0f} hand-overs a second, {tries / total:.1f} tries for each; "
        f"a process had {min(counts)} to {max(counts)}"
    )


# -- within a process ------------------------------------------------------------------------------


async def task_crowd(
    acquire: Callable[[], Any], release: Callable[[Any], Any], until: float
) -> int:
    """How often 100 tasks get the lock."""
    count = 0

    async def one() -> None:
        nonlocal count
        while time.time() < until:
            lock = await acquire()
            count += 1
            await asyncio.sleep(0)
            await release(lock)

    await asyncio.gather(*(one() for _ in range(100)))
    return count


async def our_tasks(urls: list[str], until: float) -> int:
    """With one client."""
    async with redlock_fast.asyncio.Redlock(urls) as client:
        await client.connect()
        return await task_crowd(
            lambda: client.acquire("crowd", 5000, wait=30_000), client.release, until
        )


async def plain_tasks(until: float) -> int:
    """With an `asyncio.Lock`."""
    lock = asyncio.Lock()

    async def release(_: Any) -> None:
        lock.release()

    return await task_crowd(lock.acquire, release, until)


def our_threads(urls: list[str], until: float) -> int:
    """How often 32 threads get the lock."""
    counts = [0] * 32
    with redlock_fast.Redlock(urls) as client:
        client.connect()

        def one(i: int) -> None:
            while time.time() < until:
                lock = client.acquire("crowd", 5000, wait=30_000)
                if lock is not None:
                    counts[i] += 1
                    lock.release()

        threads = [threading.Thread(target=one, args=(i,)) for i in range(32)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    return sum(counts)


def crowd(urls: list[str]) -> str:
    """Hand-overs within a process."""
    rates = []
    for _ in range(3):
        plain = asyncio.run(plain_tasks(time.time() + 1))
        rates.append((asyncio.run(our_tasks(urls, time.time() + 1)), plain))
    parts = statistics.median(ours / plain for ours, plain in rates)
    threads = our_threads(urls, time.time() + SECONDS) / SECONDS
    return (
        f"tasks: {statistics.median(ours for ours, _ in rates):,} a second, {parts:.2f} of an "
        f"asyncio.Lock's; threads: {threads:,.0f} a second"
    )


def share_tasks(urls: list[str], until: float, results: Any) -> None:
    """One of the processes."""
    results.put(asyncio.run(our_tasks(urls, until)))


def share_threads(urls: list[str], until: float, results: Any) -> None:
    """One of the processes."""
    results.put(our_threads(urls, until))


def shares(urls: list[str]) -> str:
    """Two processes, each with a crowd."""
    found = []
    for what, work in (("tasks", share_tasks), ("threads", share_threads)):
        one, two = at_once(urls, 2, work)
        total = one + two
        found.append(f"{what}: {one / total:.0%} of {total / SECONDS:,.0f} a second")
    return "; ".join(found)


async def idle(masters: LocalMasters) -> str:
    """Tasks that wait for long."""

    def sets() -> int:
        stats = masters[0].command("INFO", "commandstats").decode()
        return int(stats.partition("cmdstat_set:calls=")[2].partition(",")[0])

    def memory() -> int:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss

    url = masters.urls
    async with redlock_fast.asyncio.Redlock(url) as holder, redlock_fast.asyncio.Redlock(url) as us:
        lock = await holder.acquire("idle", 60_000)
        assert lock
        before = memory()
        tasks = [asyncio.create_task(us.acquire("idle", 5000, wait=60_000)) for _ in range(1000)]
        await asyncio.sleep(1)
        size = memory() - before
        tries, cpu = sets(), time.process_time()
        await asyncio.sleep(10)
        cpu, tries = time.process_time() - cpu, sets() - tries
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await lock.release()
    return f"{cpu / 10:.2%} of a core, {tries / 10:.0f} tries a second, {size} bytes for each"


def main() -> None:
    """Run what is asked for, and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = ["turns", "far", "crowd", "shares", "many", "idle"]
    parser.add_argument("what", nargs="*", default=names, metavar="what")
    for what in parser.parse_args().what:
        with LocalMasters(5) as masters, ExitStack() as stack:
            if what == "far":
                relays = [stack.enter_context(Relay(url, FAR_MS)) for url in masters.urls]
                said = taking_turns([relay.url for relay in relays])
            elif what == "many":
                said = many(masters)
            elif what == "idle":
                said = asyncio.run(idle(masters))
            else:
                said = {"turns": taking_turns, "crowd": crowd, "shares": shares}[what](masters.urls)
            print(f"{what:8}{said}")
            sys.stdout.flush()


if __name__ == "__main__":
    main()
