"""asyncio

Tasks share one client and lock different names on five servers. The C clients send batches of 100
names.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from bench.harness import aio, peers
from bench.harness.compare import Row, compare
from bench.harness.section import Effort, Figure, Item
from redlock_fast.testing import LocalMasters

ORDER = None
OURS = aio.AsyncRedlockFast.name


def run(effort: Effort) -> Iterator[Item]:
    clients = [aio.AsyncRedlockFast, aio.OnUvloop, aio.AsyncWithBlock, aio.AsyncGlide]
    with LocalMasters(5) as servers:
        found = compare(servers, [Row(client, aio.Tasks(1)) for client in clients], effort.brief)
        yield found.table("1 task", published=False)
        yield Figure("1 task: rate / C", found.ratio(OURS), at_least=0.5)
        yield Figure("1 task on uvloop: rate / C", found.ratio(aio.OnUvloop.name), at_least=0.65)
        yield from peers.omitted(clients)
        if not aio.AsyncGlide.missing:
            yield Figure("1 task: rate / valkey-glide", found.ratio(OURS, aio.AsyncGlide.name))
        rows = [Row(aio.AsyncWithBlock, aio.Tasks(1))]
        ratio = compare(servers, rows, effort, urls=servers.urls[:1]).ratio(aio.AsyncWithBlock.name)
        yield Figure("1 task, 1 server: with-block rate / C", ratio, at_least=0.62)

        load = aio.Tasks(10 if effort.smoke else 100)
        rows = [Row(client, load) for client in (*clients, aio.AsyncPottery)]
        rows.append(Row(aio.AsyncRedisLock, load, "redis.asyncio Lock, 1 server"))
        found = compare(servers, rows, effort.brief, floor=load.count)
        yield found.table("100 tasks", published=False)
        yield Figure("100 tasks: rate / C", found.ratio(OURS), at_least=0.85)
        yield Figure(
            "100 tasks: rate / pottery", found.ratio(OURS, aio.AsyncPottery.name), at_least=40
        )
        yield Figure("100 tasks: CPU", found.values(OURS, "cpu_us"), "µs", at_most=10)

        longer = replace(effort.brief, seconds=2 * effort.seconds)
        found = compare(servers, [Row(aio.AsyncRedlockFast, aio.Tasks(1000))], longer, floor=1000)
        yield found.table("1,000 tasks", published=False)
        yield Figure("1,000 tasks: rate / C", found.ratio(OURS), at_least=0.6)
