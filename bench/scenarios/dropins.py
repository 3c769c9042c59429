"""Drop-in replacements

The same code runs on the original library and on its [drop-in](../guides/migrating.md), with one
caller on loopback. Redlocks have five servers, and the others one. "Bypassed" means
[`compat.bypass_tracers`](../guides/migrating.md#sentry-opentelemetry-and-ddtrace).

In the second table, 8 threads hold one name for 1 ms and ask again at once, in rounds of 2 s. A
longest wait of about 2 s means that a thread waited for the whole round.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from bench.harness import aio, clients
from bench.harness.clients import Contestant, Pottery, PythonRedisLock, RedisBlock, RedlockPy
from bench.harness.compare import Row, compare
from bench.harness.loads import Load, Threads, one_thread
from bench.harness.section import Effort, Figure, Item, Table
from redlock_fast import compat
from redlock_fast.compat import python_redis_lock, redis_lock_asyncio
from redlock_fast.compat.redis_lock import Lock
from redlock_fast.testing import LocalMasters

ORDER = 43


class NoTimeout(RedisBlock):
    name = "redis-py Lock, no timeout"
    timeout = None


class Contended(RedisBlock):
    def pair(self, name: str) -> bool:
        with self.client.lock("contended", self.timeout, lock_class=self.lock_class):
            time.sleep(0.001)
            return True


class AsyncBlock(aio.AsyncRedisLock):
    lock_class: Any = None
    timeout: float | None = 10

    async def pair(self, name: str) -> bool:
        async with self.client.lock(name, self.timeout, lock_class=self.lock_class):
            return True


class AsyncNoTimeout(AsyncBlock):
    name = "redis.asyncio Lock, no timeout"
    timeout = None


class CompatPythonRedisLock(PythonRedisLock):
    ours = True

    def __init__(self, urls: Sequence[str]) -> None:
        super().__init__(urls)
        self.factory = python_redis_lock.Lock


def using(original: type[Contestant], lock_class: type) -> type[Contestant]:
    """The same client with a drop-in as its `lock_class`."""
    return type(original.__name__, (original,), {"lock_class": lock_class, "ours": True})


CASES = (
    (RedlockPy, clients.CompatRedlockPy, 5, one_thread),
    (Pottery, clients.CompatPottery, 5, one_thread),
    (aio.AsyncPottery, aio.AsyncCompatPottery, 5, aio.Tasks(1)),
    (PythonRedisLock, CompatPythonRedisLock, 1, one_thread),
    (RedisBlock, clients.CompatRedisBlock, 1, one_thread),
    (NoTimeout, using(NoTimeout, Lock), 1, one_thread),
    (AsyncBlock, using(AsyncBlock, redis_lock_asyncio.Lock), 1, aio.Tasks(1)),
    (AsyncNoTimeout, using(AsyncNoTimeout, redis_lock_asyncio.Lock), 1, aio.Tasks(1)),
)
TARGETS = {PythonRedisLock: 1.7}
BYPASS_TARGETS = {RedisBlock: 2, RedlockPy: 4}


def contended(servers: LocalMasters, effort: Effort) -> Table:
    """Measure 8 threads on one name, in rounds that last many of redis-py's polling intervals."""
    load = partial(Threads(8).stretch, timed=True)
    rows = [Row(using(Contended, Lock), load, "drop-in"), Row(Contended, load)]
    longer = replace(effort, seconds=10 * effort.seconds)
    found = compare(servers, rows, longer, floor=None, urls=servers.urls[:1])
    cells = [[name, found.values(name), found.values(name, "max_ms")] for name in found.results]
    return Table(["8 threads on one name", "Locks/s", "Longest wait (ms)"], cells)


def run(effort: Effort) -> Iterator[Item]:
    import sentry_sdk

    rates, ratios = [], []

    def measure(
        label: str, original: type[Contestant], drop_in: type[Contestant], count: int, load: Load
    ) -> list[float]:
        both = [Row(original, load, "original"), Row(drop_in, load, "drop-in")]
        found = compare(servers, both, effort.fine, floor=None, urls=servers.urls[:count])
        ratio = found.ratio("drop-in", "original")
        rates.append([label, count, *map(found.median, found.results), ratio])
        ratios.append([label, ratio])
        return ratio

    with LocalMasters(5) as servers:
        for original, *case in CASES:
            ratio = measure(original.name, original, *case)
            if target := TARGETS.get(original):
                yield Figure(f"{original.name}: ratio", ratio, at_least=target)
        one_name = contended(servers, effort)
        # Sentry instruments redis-py until the process ends. With an empty DSN, it sends nothing.
        sentry_sdk.init(dsn="")
        for bypass in False, True:
            compat.bypass_tracers = bypass
            for original, *case in CASES:
                if original in BYPASS_TARGETS:
                    label = f"{original.name}, under Sentry{', bypassed' * bypass}"
                    ratio = measure(label, original, *case)
                    target = BYPASS_TARGETS[original] if bypass else 1
                    yield Figure(f"{label}: ratio", ratio, at_least=target)
    yield Table(["Library", "Servers", "Original", "Drop-in", "Ratio"], rates, published=False)
    yield Table(["Library", "Rate of the drop-in / original"], ratios)
    yield one_name
