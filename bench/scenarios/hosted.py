"""One server behind TLS, 1 ms away

This is the usual hosted setup. A lock takes two round trips with any library, so a single thread
gains little, unless `confirm_release=False` saves the second one. The gain grows with the number of
callers.

The other library is redis-py's `Lock`, or python-redis-lock in the rows with one name. The tasks
run in four processes and hold each lock for 2 ms. The processes on one name hold it for 1 ms.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from bench.harness.clients import RedisBlock, Unconfirmed, WaitingBlock
from bench.harness.compare import Comparison, Row, compare
from bench.harness.contended import OURS, PEER, contend, many_names, one_name
from bench.harness.loads import Threads, beside_computing_thread
from bench.harness.section import Effort, Figure, Item, Table
from bench.harness.servers import server_version
from bench.harness.tls import hosted

ORDER = 5
README = "one, TLS, 1 ms round trip"


def row(label: str, found: Comparison, field: str = "pairs_per_s", ours: str = OURS) -> list[Any]:
    """Our median, the peer's, and their ratio in each round. Times become milliseconds."""
    scale = 1000 if field.endswith("_us") else 1
    medians = (found.median(name, field) / scale for name in (ours, PEER))
    return [label, *medians, found.ratio(ours, PEER, field)]


def run(effort: Effort) -> Iterator[Item]:
    with hosted() as (servers, urls):
        version = server_version(servers[0])
        measure = partial(compare, servers, effort=effort.brief, floor=None, urls=urls)
        both = {OURS: WaitingBlock, PEER: RedisBlock}.items()
        one = measure([*(Row(client, label=name) for name, client in both), Row(Unconfirmed)])
        load = Threads(2 if effort.smoke else 32)
        threads = measure([Row(client, load, name) for name, client in both])
        busy = measure([Row(client, beside_computing_thread, name) for name, client in both])
        longer = replace(effort.brief, seconds=4 * effort.seconds)
        mixed = contend(many_names, 4, urls[0], longer)
        hot = contend(one_name, 8, urls[0], longer)
    rows = [
        row("One thread (locks/s)", one),
        row("One thread, `confirm_release=False` (locks/s)", one, ours=Unconfirmed.name),
        row("One thread beside a computing thread: p50 (ms)", busy, "p50_us"),
        row("32 threads, different names (locks/s)", threads),
        row("400 tasks, 1,000 names (locks/s)", mixed),
        row("400 tasks, 1,000 names: p99 wait (ms)", mixed, "p99_us"),
        row("8 processes, one name (locks/s)", hot),
        row("8 processes, one name: idle between holders (ms)", hot, "idle_us"),
    ]
    yield Table([f"Load on {version}", "redlock_fast", "Other library", "Ratio"], rows)
    for callers, ratio, target in (
        ("one thread", one.ratio(OURS, PEER), 1),
        ("one thread, `confirm_release=False`", one.ratio(Unconfirmed.name, PEER), None),
        ("400 tasks in 4 processes, 1,000 names", mixed.ratio(OURS, PEER), None),
    ):
        readme = [README, callers, "redis-py's `Lock`"]
        yield Figure(f"{callers}: rate / peer", ratio, at_least=target, readme=readme)
    ideal = load.count * one.median(OURS)
    scaling = [rate / ideal for rate in threads.values(OURS)]
    yield Figure("32 threads: rate / 32 times that of one thread", scaling, at_least=0.75)
    yield Figure("one name: rate / peer", hot.ratio(OURS, PEER), at_least=1)
