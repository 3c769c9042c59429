"""One server behind TLS, 1 ms away

This is the usual hosted setup. A lock takes at least two round trips with any library, so a single
thread gains little, unless `confirm_release=False` saves the second one. The gain grows with the
number of callers. A gain above 1 is in favour of redlock_fast, for rates and for times.

The other library is redis-py's `Lock`, or python-redis-lock in the rows with one name. The tasks
run in four processes and hold each lock for 2 ms. The processes on one name hold it for 1 ms.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from bench.harness.aio import AsyncRedisLock
from bench.harness.clients import PythonRedisLock, RedisBlock, Unconfirmed, Vcache, WaitingBlock
from bench.harness.compare import Comparison, Row, compare
from bench.harness.contended import OURS, PEER, contend, many_names, one_name
from bench.harness.loads import Threads, beside_computing_thread
from bench.harness.section import Effort, Figure, Item, Table
from bench.harness.servers import server_version
from bench.harness.tls import hosted

ORDER = 5
README = "one, TLS, 1 ms round trip"


def row(label: str, found: Comparison, field: str = "pairs_per_s", ours: str = OURS) -> list[Any]:
    """Our median, the peer's, and our gain in each round, to two digits. Times become ms."""
    is_time = field.endswith("_us")
    medians = (found.median(name, field) / (1000 if is_time else 1) for name in (ours, PEER))
    gains = found.ratio(PEER, ours, field) if is_time else found.ratio(ours, PEER, field)
    return [label, *medians, [float(f"{gain:.2g}") for gain in gains]]


def run(effort: Effort) -> Iterator[Item]:
    with hosted() as (servers, urls):
        version = server_version(servers[0])
        measure = partial(compare, servers, effort=effort.brief, floor=None, urls=urls)
        both = {OURS: WaitingBlock, PEER: RedisBlock}.items()
        others = Row(Unconfirmed), Row(Vcache)
        one = measure([*(Row(client, label=name) for name, client in both), *others])
        load = Threads(2 if effort.smoke else 32)
        threads = measure([Row(client, load, name) for name, client in both])
        busy = measure([Row(client, beside_computing_thread, name) for name, client in both])
        longer = replace(effort.brief, seconds=4 * effort.seconds)
        mixed = contend(many_names, 4, urls[0], longer, {PEER: AsyncRedisLock.name})
        hot = contend(one_name, 8, urls[0], longer, {PEER: PythonRedisLock.name})
    rates = [
        row("One thread", one),
        row("One thread, `confirm_release=False`", one, ours=Unconfirmed.name),
        row("32 threads, different names", threads),
        row("400 tasks, 1,000 names", mixed),
        row("8 processes, one name", hot),
    ]
    times = [
        row("Beside a computing thread: p50", busy, "p50_us"),
        row("400 tasks: p99 wait", mixed, "p99_us"),
        row("8 processes: idle between holders", hot, "idle_us"),
    ]
    columns = ["redlock_fast", "Other library", "Gain"]
    yield Table([f"Locks/s on {version}", *columns], rates)
    yield Table(["Time (ms)", *columns], times)
    if not Vcache.missing:
        yield Figure(
            f"One thread: rate / {Vcache.name}", one.ratio(OURS, Vcache.name), published=True
        )
    for callers, found, ours in (
        ("one thread", one, OURS),
        ("one thread, `confirm_release=False`", one, Unconfirmed.name),
        ("400 tasks in 4 processes, 1,000 names", mixed, OURS),
    ):
        yield found.headline(ours, README, callers)
    yield Figure("one thread: rate / peer", one.ratio(OURS, PEER), at_least=1)
    ideal = load.count * one.median(OURS)
    scaling = [rate / ideal for rate in threads.values(OURS)]
    yield Figure("32 threads: rate / 32 times that of one thread", scaling, at_least=0.75)
    yield Figure("one name: rate / peer", hot.ratio(OURS, PEER), at_least=1)
