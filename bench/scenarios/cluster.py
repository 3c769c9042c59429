"""Redis Cluster

One Cluster of three primaries is the only master. The servers' CPU time is the sum over all
primaries, in batches of 1,000. The cores for a million pairs per second are an estimate from CPU
time on loopback, without replicas, TLS or headroom; no Cluster of that size was run.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any

from bench.harness import aio
from bench.harness.clients import RedisLock, RedlockFast
from bench.harness.compare import Row, compare, interleave
from bench.harness.loads import Batch
from bench.harness.measure import Result
from bench.harness.section import Effort, Figure, Item
from bench.harness.servers import usage
from redlock_fast.testing import LocalCluster

ORDER = None
# Use Redis's default node timeout. With a shorter one, the nodes ping each other more often, which
# would add to the measured CPU time.
ARGS = "--cluster-node-timeout", "15000"


def first_node(urls: Sequence[str]) -> str:
    return urls[0].replace("+cluster", "").partition(",")[0]


class ClusterLock(RedisLock):
    def __init__(self, urls: Sequence[str]) -> None:
        import redis

        super().__init__([first_node(urls)])
        self.client: Any = redis.RedisCluster.from_url(first_node(urls))


class AsyncClusterLock(aio.AsyncRedisLock):
    async def start(self) -> None:
        import redis.asyncio

        self.errors = (redis.RedisError,)
        self.client = await redis.asyncio.RedisCluster.from_url(first_node(self.urls))


def batches(cluster: LocalCluster, effort: Effort, seconds: float) -> Result:
    with closing(RedlockFast([cluster.url], **effort.options)) as client:
        client.client.connect()
        before = sum(map(usage, cluster.nodes), Counter[str]())
        result = Batch(1000)(client, seconds)
        used = sum(map(usage, cluster.nodes), Counter[str]()) - before
    return replace(result, server_cpu_us=used["cpu_us"] / used["sets"])


def run(effort: Effort) -> Iterator[Item]:
    tasks = aio.Tasks(10 if effort.smoke else 100)
    rows = [
        Row(RedlockFast),
        Row(ClusterLock),
        Row(aio.AsyncRedlockFast, tasks),
        Row(AsyncClusterLock, tasks),
    ]
    with LocalCluster(3, args=ARGS) as small:
        found = compare(small.nodes, rows, effort.brief, floor=None, urls=[small.url])
        with small if effort.smoke else LocalCluster(9, args=ARGS) as large:
            runs = {"3": partial(batches, small, effort), "9": partial(batches, large, effort)}
            scaled = interleave(runs, effort)
    for name in runs:
        scaled.expect_success(name)
    yield found.table("One thread, and 100 tasks", published=False)
    ratio = found.ratio(RedlockFast.name, ClusterLock.name)
    yield Figure("One thread: rate / redis-py", ratio, at_least=2)
    ratio = found.ratio(aio.AsyncRedlockFast.name, AsyncClusterLock.name)
    yield Figure("100 tasks: rate / redis-py", ratio, at_least=8)
    ratio = scaled.ratio("9", "3", "server_cpu_us")
    yield Figure("Server CPU per pair: 9 primaries / 3", ratio, at_most=1.2)
    # At a million acquire-release pairs per second, each µs of CPU time per pair occupies one
    # core. So the values in µs can be reported as cores without conversion.
    for side, field in ("primaries", "server_cpu_us"), ("clients", "cpu_us"):
        yield Figure(f"Estimate for 10^6 pairs/s: {side}", scaled.values("9", field), "cores")
