"""Threads

Threads share one client and lock different names on five servers. The C client has one thread.
"""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness import peers
from bench.harness.clients import RedlockFast, RedlockPy, WaitingBlock
from bench.harness.compare import Row, compare
from bench.harness.loads import Threads
from bench.harness.section import Effort, Figure, Item
from redlock_fast.testing import LocalMasters

ORDER = None


def run(effort: Effort) -> Iterator[Item]:
    clients = {8: (RedlockFast, RedlockPy), 64: (RedlockFast, WaitingBlock, *peers.SEVERAL_SERVERS)}
    rows = [
        Row(
            client,
            Threads(count // 4 if effort.smoke else count),
            f"{client.name}, {count} threads",
        )
        for count in clients
        for client in clients[count]
    ]
    with LocalMasters(5) as servers:
        found = compare(servers, rows, effort.brief)
    yield found.table("Client", published=False)
    for count, of_floor, of_peer, most_reads in ((8, 1.7, 12, 3), (64, 2.2, 15, 1)):
        label = f"{count} threads"
        ours, peer = f"{RedlockFast.name}, {label}", f"{RedlockPy.name}, {label}"
        reads = 5 * found.median(ours, "server_reads")
        yield Figure(f"{label}: rate / C", found.ratio(ours), at_least=of_floor)
        ratio = found.ratio(ours, peer)
        yield Figure(f"{label}: rate / redlock-py", ratio, at_least=of_peer)
        yield Figure(f"{label}: slowest thread / mean", found.values(ours, "slowest"), at_least=0.5)
        yield Figure(f"{label}: socket reads by the servers per pair", reads, at_most=most_reads)
    yield from peers.omitted(peers.SEVERAL_SERVERS)
