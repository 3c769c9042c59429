"""Large batches

One batch on five servers, in a fresh process. With linear growth, the cost per name is constant.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial

from bench.harness.measure import Names, memory
from bench.harness.processes import Ready, in_processes
from bench.harness.section import Effort, Figure, Item
from redlock_fast import Redlock
from redlock_fast.testing import LocalMasters

ORDER = None


def cost_per_name(urls: list[str], count: int, effort: Effort, ready: Ready) -> tuple[float, float]:
    """Acquire and release one batch. Returns the µs and the bytes of peak memory per name."""
    names = Names("sc").take(count)
    with Redlock(urls, **effort.options) as client:
        client.release_many(client.acquire_many(names[:100], 60_000))
        ready()
        before, start = memory("VmRSS"), time.perf_counter()
        locks = client.acquire_many(names, 60_000)
        if not (all(locks) and all(client.release_many(locks))):
            raise RuntimeError(f"a batch of {count} names failed")
        return (time.perf_counter() - start) * 1e6 / count, (memory("VmHWM") - before) / count


def run(effort: Effort) -> Iterator[Item]:
    small, large = sizes = (2000, 4000) if effort.smoke else (10_000, 100_000)
    costs: dict[int, list[tuple[float, float]]] = {count: [] for count in sizes}
    with LocalMasters(5) as servers:
        for count in sizes * effort.brief.rounds:
            costs[count] += in_processes(1, partial(cost_per_name, servers.urls, count, effort))
    for i, (what, unit) in enumerate((("Time", "µs"), ("Peak memory", "bytes"))):
        yield Figure(f"{what} per name, {large:,} names", [cost[i] for cost in costs[large]], unit)
        growth = [b[i] / a[i] for a, b in zip(costs[small], costs[large], strict=True) if a[i]]
        yield Figure(f"{what} per name, {large:,} / {small:,} names", growth, at_most=1.5)
