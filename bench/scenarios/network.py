"""Network latency and number of servers

The table gives the median time of a lock in µs, with one thread and five servers unless stated.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from bench.harness.clients import RedlockFast, RedlockPy
from bench.harness.compare import TEXTBOOK, Row, compare
from bench.harness.relay import delayed
from bench.harness.section import Effort, Item, Table
from redlock_fast.testing import LocalMasters

ORDER = None


def run(effort: Effort) -> Iterator[Item]:
    columns = [TEXTBOOK, RedlockFast.name, RedlockPy.name]

    def row(label: str, servers: LocalMasters, urls: Sequence[str]) -> list[Any]:
        found = compare(servers, [Row(RedlockFast), Row(RedlockPy)], effort.brief, urls=urls)
        return [label, *(found.median(name, "p50_us") for name in columns)]

    with LocalMasters(7) as servers:
        rows = [row(f"{count} servers", servers, servers.urls[:count]) for count in (3, 7)]
        with delayed(servers.urls[:5], 0.5) as urls:
            rows.append(row("0.5 ms round trip", servers, urls))
        with delayed(servers.urls[:1], 5) as urls:
            rows.append(row("One server replies 5 ms late", servers, urls + servers.urls[1:5]))
    with LocalMasters(5, unix=True) as servers:
        rows.append(row("Unix sockets", servers, servers.urls))
    yield Table(["Setup", *columns], rows, published=False)
