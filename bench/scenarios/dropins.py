"""The drop-ins for redis-py's `Lock` beside the originals, on one server, in turns.

    python bench/one_master.py

Prints the medians of both in pairs per second, and the median of the ratios of runs that lie next
to each other: one thread or task with a lock that is free, and threads that want the same one.
"""

from __future__ import annotations

import asyncio
import statistics
import threading
import time
from collections.abc import Callable
from typing import Any

import redis
import redis.asyncio
import redis.asyncio.lock
import redis.lock

from redlock_fast.compat import redis_lock, redis_lock_asyncio
from redlock_fast.testing import LocalMasters

ROUNDS = 15
PAIRS = 500
THREADS = 8
SECONDS = 0.5
"""Of a run of several threads."""


def one_thread(server: redis.Redis, kind: Any, timeout: float | None) -> float:
    """Pairs per second."""
    start = time.perf_counter()
    for _ in range(PAIRS):
        with server.lock("name", timeout=timeout, lock_class=kind):
            pass
    return PAIRS / (time.perf_counter() - start)


def threads(server: redis.Redis, kind: Any) -> float:
    """Pairs per second of `THREADS` threads with the same lock."""
    pairs: list[int] = []
    end = time.perf_counter() + SECONDS

    def work() -> None:
        count = 0
        while time.perf_counter() < end:
            with server.lock("name", timeout=10, lock_class=kind):
                count += 1
        pairs.append(count)

    workers = [threading.Thread(target=work) for _ in range(THREADS)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    return sum(pairs) / SECONDS


async def one_task(server: Any, kind: Any, timeout: float | None) -> float:
    """Pairs per second."""
    start = time.perf_counter()
    for _ in range(PAIRS):
        async with server.lock("name", timeout=timeout, lock_class=kind):
            pass
    return PAIRS / (time.perf_counter() - start)


def compare(what: str, run: Callable[[Any], float], original: Any, drop_in: Any) -> None:
    """Run both in turns, and print what came of it."""
    rows = [(run(original), run(drop_in)) for _ in range(ROUNDS + 1)][1:]
    theirs, ours = (statistics.median(column) for column in zip(*rows, strict=True))
    ratio = statistics.median(ours / theirs for theirs, ours in rows)
    print(f"{what:32} redis-py {theirs:6.0f}   drop-in {ours:6.0f}   ratio {ratio:.2f}")


def main() -> None:
    """All comparisons."""
    with LocalMasters(1) as masters, redis.Redis(port=masters[0].port) as server:
        both = redis.lock.Lock, redis_lock.Lock
        compare("one thread", lambda kind: one_thread(server, kind, 10), *both)
        compare("... without a timeout", lambda kind: one_thread(server, kind, None), *both)
        compare(f"{THREADS} threads, one lock", lambda kind: threads(server, kind), *both)

        client = redis.asyncio.Redis(port=masters[0].port)
        with asyncio.Runner() as runner:

            def run(kind: Any, timeout: float | None) -> float:
                return runner.run(one_task(client, kind, timeout))

            aio = redis.asyncio.lock.Lock, redis_lock_asyncio.Lock
            compare("one task", lambda kind: run(kind, 10), *aio)
            compare("... without a timeout", lambda kind: run(kind, None), *aio)
            runner.run(client.aclose())


if __name__ == "__main__":
    main()
