"""What a quarantine and fences cost, beside plain locks of the same masters, in turns.

    python bench/fencing.py [--pairs 2000]

Of one thread: the median of an acquire, and the processor time of a pair (acquire and release) in
this process. And how many fences are had in one round trip: alone, and by 16 threads on 4 clients.
"""

from __future__ import annotations

import argparse
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from redlock_fast import Redlock
from redlock_fast.testing import LocalMasters

ROUNDS = 15
TTL = 10_000


def pairs(client: Redlock, count: int, **how: Any) -> tuple[float, float]:
    """The median of an acquire and the processor time of a pair, in us."""
    took = []
    busy = time.thread_time()
    for i in range(count):
        start = time.perf_counter()
        lock = client.acquire(f"pair:{i}", TTL, **how)
        took.append(time.perf_counter() - start)
        assert lock
        lock.release()
    return statistics.median(took) * 1e6, (time.thread_time() - busy) / count * 1e6


def costs(masters: LocalMasters, count: int) -> None:
    """Print what each kind of lock costs, and the median of its ratios to plain ones."""
    ways: dict[str, tuple[Redlock, dict[str, Any]]] = {
        "plain": (Redlock(masters.urls), {}),
        "quarantine": (Redlock(masters.urls, quarantine=True), {}),
        "and a fence": (Redlock(masters.urls, quarantine=True), {"fence": True}),
    }
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in ways}
    for _ in range(ROUNDS):
        for name, (client, how) in ways.items():
            found[name].append(pairs(client, count // ROUNDS, **how))
    for name, rows in found.items():
        ratios = [
            [a / b for a, b in zip(*two, strict=True)]
            for two in zip(rows, found["plain"], strict=True)
        ]
        acquire, busy = (statistics.median(column) for column in zip(*rows, strict=True))
        more = [statistics.median(column) for column in zip(*ratios, strict=True)]
        print(
            f"{name:12} acquire {acquire:4.0f} us ({more[0]:.2f} x), "
            f"processor time of a pair {busy:4.0f} us ({more[1]:.2f} x)"
        )
    for client, _ in ways.values():
        client.close()


def at_once(masters: LocalMasters, clients: int, threads: int, count: int) -> float:
    """The share of fences that a quorum of masters has counted to by itself."""
    many = [Redlock(masters.urls, quarantine=True) for _ in range(clients)]

    def work(i: int) -> int:
        found = 0
        for j in range(count // threads):
            lock = many[i % clients].acquire(f"{i}:{j}", TTL, fence=True)
            assert lock
            assert lock.origin
            assert lock.fence
            counts = [*lock.origin.counts[0].values()]
            found += 2 * counts.count(lock.fence) > len(masters)
            lock.release()
        return found

    with ThreadPoolExecutor(threads) as pool:
        share = sum(pool.map(work, range(threads))) / (count // threads * threads)
    for client in many:
        client.close()
    return share


def main() -> None:
    """Measure on masters of its own."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--pairs", type=int, default=6000)
    args = parser.parse_args()
    with LocalMasters(5) as masters:
        with Redlock(masters.urls, quarantine=True) as client:
            client.enroll()
        costs(masters, args.pairs)
        for clients, threads in ((1, 1), (4, 4), (4, 16)):
            share = at_once(masters, clients, threads, args.pairs)
            print(
                f"{threads} threads on {clients} clients: {share:.0%} of fences in one round trip"
            )


if __name__ == "__main__":
    main()
