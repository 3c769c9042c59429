"""pytest-benchmark benches: one of 5 masters slow, hung or dead. Who is measured can finish.

Absent is redlock-py: with a dead master it raises at every lock and leaves its keys, for a hung one
it waits. `python -m bench faults` shows what becomes of it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from bench.harness import faults
from bench.harness.clients import Contestant, Pottery, RedlockFast
from bench.harness.relay import delayed
from bench.tests.conftest import REDLOCKS, USUAL, Make, bench_pairs, no_key_left

DELAY_MS = 5

short = pytest.mark.benchmark(max_time=0.5)


@pytest.fixture
def slow_urls(masters: Any) -> Iterator[list[str]]:
    """The usual masters, the answers of the first DELAY_MS late."""
    with delayed(masters.urls[:1], DELAY_MS) as urls:
        yield [*urls, *masters.urls[1:USUAL]]


@short
@pytest.mark.parametrize("library", REDLOCKS)
def test_slow(
    benchmark: Any,
    contestant: Make,
    masters: Any,
    slow_urls: list[str],
    library: type[Contestant],
) -> None:
    """One master's answers come late."""
    client = contestant(library, slow_urls)
    benchmark.group = f"pair, {USUAL} masters, one answers {DELAY_MS} ms late"
    bench_pairs(benchmark, client)
    no_key_left(client, masters)


@short
@pytest.mark.parametrize(
    ("kind", "library"),
    [(kind, library) for kind in ("pause", "kill") for library in (RedlockFast, Pottery)],
)
def test_fault(
    benchmark: Any, contestant: Make, masters: Any, kind: str, library: type[Contestant]
) -> None:
    """One master is stopped or killed; the first calls after that are not timed."""
    client = contestant(library, masters.urls[:USUAL])
    client.run(0.05)
    benchmark.group = f"pair, {USUAL} masters, one {'hung' if kind == 'pause' else 'dead'}"
    fault = faults.Fault(masters[0], kind)
    with fault:
        client.run(faults.DETECTION, warm_up=0, rate_too=False)
        bench_pairs(benchmark, client)
        assert not fault.expired
    benchmark.extra_info["recovered_ms"] = faults.recover(client, masters[0])
    no_key_left(client, masters)
