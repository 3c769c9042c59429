"""The TLS fallback

These are locks per second on the same server. All other TLS figures are from native TLS, not from
the [fallback](../operations/connections.md#the-tls-fallback).
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from unittest.mock import patch

from bench.harness import peers
from bench.harness.clients import Contestant, Vcache, WaitingBlock
from bench.harness.compare import Row, compare
from bench.harness.loads import Load, Threads, eight_beside_computing_thread, one_thread
from bench.harness.machine import tls_path
from bench.harness.measure import Result
from bench.harness.section import Effort, Item, Table, Unavailable
from bench.harness.tls import hosted

ORDER = 6
NATIVE, FALLBACK = "Native TLS", "Fallback"


def with_fallback(load: Load) -> Load:
    """The same load, during which new connections use the fallback."""

    def patched(client: Contestant, seconds: float) -> Result:
        with patch.dict(os.environ, REDLOCK_TLS_FALLBACK="1"):
            return load(client, seconds)

    return patched


def run(effort: Effort) -> Iterator[Item]:
    if tls_path() != "native":
        raise Unavailable("this Python lacks native TLS, so all figures are from the fallback")
    loads = {
        "one thread": one_thread,
        "32 threads": Threads(2 if effort.smoke else 32),
        "8 threads, while another computes": eight_beside_computing_thread,
    }
    cells = []
    with hosted() as (servers, urls):
        for label, load in loads.items():
            rows = [
                Row(WaitingBlock, load, NATIVE),
                Row(WaitingBlock, with_fallback(load), FALLBACK),
                Row(Vcache, load),
            ]
            found = compare(servers, rows, effort, floor=None, urls=urls)
            cells.append([label, *map(found.median, found.results)])
    yield Table(["Callers", *found.results], cells)
    yield from peers.omitted([Vcache])
