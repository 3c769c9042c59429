"""Threads, tasks and batches

Callers that share a client also share its writes to the servers, so the rate grows with their
number. Here they lock different names on five servers. `acquire_many` and `release_many` are the
fastest way to take many locks; redlock-py has no batches, and takes them one by one.
"""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness import aio, peers
from bench.harness.clients import RedlockFast, RedlockPy, WaitingBlock
from bench.harness.compare import Row, compare
from bench.harness.loads import Batch, Threads
from bench.harness.section import Effort, Item, Table
from redlock_fast.testing import LocalMasters

ORDER = 20


def run(effort: Effort) -> Iterator[Item]:
    threads, tasks = Threads(2 if effort.smoke else 64), aio.Tasks(2 if effort.smoke else 100)
    cases = {
        "8 threads": [Row(WaitingBlock, Threads(8)), Row(RedlockPy, Threads(8))],
        "100 tasks": [Row(aio.AsyncWithBlock, tasks), Row(aio.AsyncPottery, tasks)],
        "Batches of 1,000": [Row(RedlockFast, Batch(1000)), Row(RedlockPy)],
    }
    cells = []
    with LocalMasters(5) as servers:
        for label, rows in cases.items():
            ours, peer = (row.client.name for row in rows)
            found = compare(servers, rows, effort.brief, floor=None, usual=peer).prolonged
            cells.append([label, found.values(ours), peer, found.values(peer)])
        rows = [Row(client, threads) for client in (WaitingBlock, *peers.SEVERAL_SERVERS)]
        found = compare(servers, rows, effort.brief, floor=None, usual=RedlockPy.name)
    yield Table(["Load", "Locks/s", "Other library", "Its rate"], cells)
    yield from found.prolonged.headline(WaitingBlock.name, "five, loopback", "64 threads")
    yield from peers.omitted(peers.SEVERAL_SERVERS)
