"""What renewing many locks costs: processor time, and other calls' latency.

    python bench/renewal.py [--locks 10000] [--ttl 30] [--seconds 40] [--asyncio]

One client on five masters holds that many locks, which are renewed; then it holds none. Meanwhile
it takes and releases another lock every few milliseconds. In the middle one master hangs for 4 s.
The client's processor time without locks is taken off.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import threading
import time
from dataclasses import dataclass, field
from typing import Any

import redlock_fast
import redlock_fast.asyncio
from redlock_fast.testing import LocalMasters

PAUSE_S = 0.005


@dataclass
class Result:
    """One run."""

    cpu: float = 0.0  # of a core
    pairs_ms: list[float] = field(default_factory=list)
    lost: int = 0
    threads: int = 0

    def latency(self) -> str:
        """Median and 99th percentile."""
        cuts = statistics.quantiles(self.pairs_ms, n=100)
        return f"p50 {cuts[49]:.2f} ms, p99 {cuts[98]:.2f} ms"


@contextlib.contextmanager
def hanging(masters: LocalMasters, seconds: float) -> Any:
    """A master hangs for 4 s in the middle."""
    timers = [
        threading.Timer(seconds / 2 - 2, masters.pause, [4]),
        threading.Timer(seconds / 2 + 2, masters.resume, [4]),
    ]
    for timer in timers:
        timer.start()
    yield
    for timer in timers:
        timer.join()


def threads(masters: LocalMasters, count: int, ttl_ms: int, seconds: float) -> Result:
    """The sync client."""
    result = Result()
    with redlock_fast.Redlock(masters.urls) as client, hanging(masters, seconds):
        client.connect()
        before = threading.active_count()
        locks: list[Any] = []
        for first in range(0, count, 1000):
            names = [f"held:{i}" for i in range(first, min(first + 1000, count))]
            locks += client.acquire_many(names, ttl_ms)
        for lock in locks:
            client.start_renewal(lock)
        cpu, end = time.process_time(), time.monotonic() + seconds
        while time.monotonic() < end:
            began = time.perf_counter()
            lock = client.acquire("other", 1000, wait=1000)
            assert lock
            client.release(lock)
            result.pairs_ms.append((time.perf_counter() - began) * 1e3)
            time.sleep(PAUSE_S)
        result.cpu = (time.process_time() - cpu) / seconds
        result.lost = sum(not lock.held for lock in locks)
        result.threads = threading.active_count() - before
        client.release_many(locks)
    return result


async def tasks(masters: LocalMasters, count: int, ttl_ms: int, seconds: float) -> Result:
    """The asyncio client."""
    result = Result()
    async with redlock_fast.asyncio.Redlock(masters.urls) as client:
        with hanging(masters, seconds):
            await client.connect()
            locks: list[Any] = []
            for first in range(0, count, 1000):
                names = [f"held:{i}" for i in range(first, min(first + 1000, count))]
                locks += await client.acquire_many(names, ttl_ms)
            for lock in locks:
                client.start_renewal(lock)
            cpu, end = time.process_time(), time.monotonic() + seconds
            while time.monotonic() < end:
                began = time.perf_counter()
                lock = await client.acquire("other", 1000, wait=1000)
                assert lock
                await client.release(lock)
                result.pairs_ms.append((time.perf_counter() - began) * 1e3)
                await asyncio.sleep(PAUSE_S)
            result.cpu = (time.process_time() - cpu) / seconds
            result.lost = sum(not lock.held for lock in locks)
            await client.release_many(locks)
    return result


def main() -> None:
    """Run with locks and without, and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--locks", type=int, default=10_000)
    parser.add_argument("--ttl", type=int, default=30, metavar="S")
    parser.add_argument("--seconds", type=float, default=40)
    parser.add_argument("--asyncio", action="store_true")
    args = parser.parse_args()
    with LocalMasters(5) as masters:
        results = []
        for count in (args.locks, 0):
            if args.asyncio:
                run = asyncio.run(tasks(masters, count, args.ttl * 1000, args.seconds))
            else:
                run = threads(masters, count, args.ttl * 1000, args.seconds)
            results.append(run)
            print(f"{count:7,} locks: {run.cpu:.1%} of a core; other calls {run.latency()}")
    held, none = results
    print(f"renewal: {held.cpu - none.cpu:.1%} of a core; {held.lost} locks lost")


if __name__ == "__main__":
    main()
