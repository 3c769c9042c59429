"""pytest-benchmark benches: threads that share one client, on 5 masters.

A round is PAIRS pairs, whatever the number of threads that share them, so all rows compare.
"""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from bench.harness.clients import Contestant, Glide, Pottery, RedlockFast, RedlockPy
from bench.tests.conftest import USUAL, Make, checked, no_key_left

PAIRS = 640
WAIT = 60.0
"""Seconds after which a thread that is missing fails the bench."""
ROWS = [
    *((RedlockFast, count) for count in (1, 2, 4, 8, 16, 64)),
    *((RedlockPy, count) for count in (1, 8, 64)),
    (Pottery, 8),
    (Glide, 8),
]


@pytest.mark.parametrize(("library", "count"), ROWS)
def test_threads(
    benchmark: Any, contestant: Make, masters: Any, library: type[Contestant], count: int
) -> None:
    """So many threads, each takes its share of the pairs."""
    client = contestant(library, masters.urls[:USUAL])
    pair = checked(benchmark, client)
    share = 1 if benchmark.disabled else PAIRS // count
    barrier = threading.Barrier(count)
    benchmark.group = f"{PAIRS} pairs, {USUAL} masters, shared by threads"
    benchmark.extra_info["pairs"] = share * count

    def work(names: list[str]) -> None:
        barrier.wait(WAIT)  # so every thread has one part
        for resource in names:
            pair(resource)

    with ThreadPoolExecutor(count) as pool:

        def parts() -> tuple[tuple[list[list[str]]], dict[str, Any]]:
            return ([client.names.take(share) for _ in range(count)],), {}

        def round_of(names: list[list[str]]) -> None:
            for done in [pool.submit(work, part) for part in names]:
                done.result(WAIT)

        rounds = 20 if library == RedlockFast else 3
        benchmark.pedantic(round_of, setup=parts, rounds=rounds, warmup_rounds=1)
    no_key_left(client, masters)
