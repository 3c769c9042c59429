"""Compare clients on the same servers.

Absolute rates drift with the machine. So the clients take turns, and a ratio is always computed
from two runs of the same round.
"""

from __future__ import annotations

import dataclasses
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeAlias

from bench.harness.clients import Contestant
from bench.harness.floor import run_floor
from bench.harness.loads import Load, one_thread
from bench.harness.measure import SETTLE, Result
from bench.harness.section import Effort, Headline, Plot, Table
from bench.harness.servers import expect_no_keys, usage
from redlock_fast.testing import LocalMaster, LocalMasters

TEXTBOOK = "textbook C client"
COALESCING = "coalescing C client"

Run: TypeAlias = Callable[[float], Result]


@dataclass(frozen=True)
class Row:
    """A client under a load; `label` replaces the client's name."""

    client: type[Contestant]
    load: Load = one_thread
    label: str = ""


@dataclass(frozen=True)
class Comparison:
    """The result of each row in each round. A `field` is an attribute of `Result`."""

    results: dict[str, list[Result]]
    peers: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """For each row of another Python library, the name of that library."""

    def values(self, name: str, field: str = "pairs_per_s") -> list[float]:
        return [getattr(result, field) for result in self.results[name]]

    def median(self, name: str, field: str = "pairs_per_s") -> float:
        return statistics.median(self.values(name, field))

    def ratio(self, name: str, other: str = TEXTBOOK, field: str = "pairs_per_s") -> list[float]:
        """One row divided by another, in each round in which the other is not zero."""
        both = zip(self.values(name, field), self.values(other, field), strict=True)
        return [a / b for a, b in both if b]

    def expect_success(self, name: str, why: str = "") -> None:
        """Raise RuntimeError if a call of this row failed."""
        if failed := sum(self.values(name, "failed")):
            raise RuntimeError(f"{name}: {failed} calls failed. {why}".strip())

    def table(self, title: str, *, published: bool = True) -> Table:
        """The rate, latency and CPU time of every row."""
        fields = ("pairs_per_s", "p50_us", "p99_us", "cpu_us")
        rows = []
        for name in self.results:
            failed = sum(self.values(name, "failed"))
            label = f"{name} ({failed} calls failed)" if failed else name
            rows.append([label, *(self.median(name, field) for field in fields)])
        return Table([title, "Locks/s", "p50 (µs)", "p99 (µs)", "CPU (µs)"], rows, published)

    def best_peer(self) -> str:
        """The row of the fastest other Python library."""
        return max(self.peers, key=self.median)

    def headline(self, name: str, servers: str, callers: str) -> Headline:
        """One row beside the best peer, with the words that the README has for its setup."""
        best = self.best_peer()
        rates = self.median(name), self.median(best)
        return Headline(servers, callers, self.peers[best], self.ratio(name, best), *rates)

    def plot(self, title: str) -> Plot:
        """The rate of every row."""
        return Plot(
            f"Locks per second: {title}", {name: self.values(name) for name in self.results}
        )


def interleave(
    runs: Mapping[str, Run], effort: Effort, progress: Callable[[int], None] = lambda _: None
) -> Comparison:
    """Call each run once per round. Every other round is reversed, so that drift cancels."""
    results: dict[str, list[Result]] = {name: [] for name in runs}
    for number in range(effort.rounds):
        progress(number)
        for name in list(runs)[:: -1 if number % 2 else 1]:
            time.sleep(min(SETTLE, effort.seconds))
            results[name].append(runs[name](effort.seconds))
    return Comparison(results)


def metered(server: LocalMaster, run: Run, seconds: float) -> Result:
    """Add the server's costs to a run. Its SETs count the pairs, including the warm-up."""
    before = usage(server)
    result = run(seconds)
    used = usage(server) - before
    if not (pairs := used["sets"]):
        return result
    return replace(result, server_cpu_us=used["cpu_us"] / pairs, server_reads=used["reads"] / pairs)


def compare(
    servers: LocalMasters,
    rows: Sequence[Row],
    effort: Effort,
    *,
    floor: int | None = 1,
    urls: Sequence[str] = (),
) -> Comparison:
    """Measure the rows, and check that our clients failed no call and left no key.

    A library that this interpreter lacks gets no row.

    Args:
        floor: the batch size of the C clients, or None to leave them out.
        urls: where the clients connect, if not directly to all `servers`.
    """
    urls = urls or servers.urls
    runs: dict[str, Run] = {}
    if floor and floor > 1:
        runs[COALESCING] = partial(run_floor, urls, batch=floor, mode="coalescing")
    if floor:
        runs[TEXTBOOK] = partial(run_floor, urls, batch=floor)
    with ExitStack() as stack:
        clients = {}
        for row in (row for row in rows if not row.client.missing):
            name = row.label or row.client.name
            options = effort.options if row.client.native else {}
            clients[name] = stack.enter_context(closing(row.client(urls, **options)))
            runs[name] = partial(row.load, clients[name])
        found = interleave(
            {name: partial(metered, servers[0], runs[name]) for name in runs}, effort
        )
        for name, client in clients.items():
            if client.ours:
                found.expect_success(name, client.why)
                expect_no_keys(servers, client.names.prefix)
    if floor:
        expect_no_keys(servers, "fl:")
    peers = {name: one.name for name, one in clients.items() if one.python and not one.ours}
    return replace(found, peers=peers)
