"""Batches

`acquire_many` and `release_many` on five servers. redlock-py has no batches and takes the locks one
by one. The *coalescing C client* releases 100 locks with one script and notifies no waiter.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from bench.harness.clients import RedlockFast, RedlockPy
from bench.harness.compare import COALESCING, Row, compare
from bench.harness.loads import Batch
from bench.harness.section import Effort, Figure, Item
from redlock_fast.testing import LocalMasters

ORDER = None
OURS = RedlockFast.name


def run(effort: Effort) -> Iterator[Item]:
    with LocalMasters(5) as servers:
        found = compare(servers, [Row(RedlockFast, Batch(100))], effort.brief, floor=100)
        yield found.table("Batches of 100", published=False)
        yield Figure("100 names: rate / C", found.ratio(OURS))
        rows = [Row(RedlockFast, Batch(1000)), Row(RedlockPy)]
        found = compare(servers, rows, replace(effort, seconds=2 * effort.seconds), floor=1000)
    yield found.table("Batches of 1,000", published=False)
    yield Figure("1,000 names: rate / C", found.ratio(OURS), at_least=1.1)
    yield Figure("1,000 names: rate / coalescing C", found.ratio(OURS, COALESCING))
    yield Figure("1,000 names: rate / redlock-py", found.ratio(OURS, RedlockPy.name), at_least=30)
    server_cpu = found.ratio(OURS, field="server_cpu_us")
    yield Figure("1,000 names: server CPU time per pair / C", server_cpu, at_most=0.7)
