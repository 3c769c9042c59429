"""pytest-benchmark benches: acquire + release of free locks, one thread, peers and floor beside.

    pytest bench/                           # times; compare within one run only
    pytest bench/ --benchmark-disable       # each once, as tests
    pytest bench/ --benchmark-autosave      # for --benchmark-compare, later
    pytest bench/ --benchmark-histogram     # an SVG for each group

Every call checks that its lock was granted and released; afterwards no key may be left. `make
bench` interleaves the clients with the floor: use it for ratios.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from bench.harness.clients import (
    Contestant,
    Glide,
    Pottery,
    PythonRedisLock,
    RedisLock,
    RedlockFast,
    RedlockPy,
)
from bench.harness.measure import WARM_UP
from bench.harness.relay import delayed
from bench.tests.conftest import (
    REDLOCKS,
    USUAL,
    Make,
    bench_pairs,
    checked,
    floor_timed,
    no_key_left,
)

SIZES = (1, 3, 5, 7)
CLIENTS = [(n, library) for n in SIZES for library in (*REDLOCKS, Glide)]
CLIENTS += [(1, RedisLock), (1, PythonRedisLock)]
FLOOR_ROUNDS = 4000

short = pytest.mark.benchmark(max_time=0.5, warmup=True, warmup_iterations=WARM_UP)


def group_of(n: int) -> str:
    return f"pair, {n} master{'s' if n > 1 else ''}"


@short
@pytest.mark.parametrize(("n", "library"), CLIENTS)
def test_pair(
    benchmark: Any, contestant: Make, masters: Any, n: int, library: type[Contestant]
) -> None:
    """Acquire and release one lock on n masters."""
    client = contestant(library, masters.urls[:n])
    benchmark.group = group_of(n)
    bench_pairs(benchmark, client)
    no_key_left(client, masters)


@floor_timed
@pytest.mark.parametrize("n", SIZES)
def test_pair_floor(benchmark: Any, floor: Callable[..., Any], masters: Any, n: int) -> None:
    """The same by the C client."""
    benchmark.group = group_of(n)
    benchmark.pedantic(floor(masters.urls[:n]).pair, rounds=FLOOR_ROUNDS)


@short
@pytest.mark.parametrize("library", REDLOCKS)
def test_unix(
    benchmark: Any, contestant: Make, unix_masters: Any, library: type[Contestant]
) -> None:
    """Acquire and release one lock over unix sockets."""
    client = contestant(library, unix_masters.urls)
    benchmark.group = f"pair, {USUAL} masters, unix sockets"
    bench_pairs(benchmark, client)
    no_key_left(client, unix_masters)


@floor_timed
def test_unix_floor(benchmark: Any, floor: Callable[..., Any], unix_masters: Any) -> None:
    """The same by the C client."""
    benchmark.group = f"pair, {USUAL} masters, unix sockets"
    benchmark.pedantic(floor(unix_masters.urls).pair, rounds=FLOOR_ROUNDS)


@short
@pytest.mark.parametrize("library", [RedlockFast, Glide, RedlockPy])
def test_round_trip(
    benchmark: Any, contestant: Make, masters: Any, library: type[Contestant]
) -> None:
    """Acquire and release one lock on servers that are 0.5 ms away."""
    benchmark.group = f"pair, {USUAL} masters, 0.5 ms round trip"
    with delayed(masters.urls[:USUAL], 0.5) as urls:
        client = contestant(library, urls)
        bench_pairs(benchmark, client)
        no_key_left(client, masters)


# ------------------------------------------------------------------------------ batches

BATCHES = [(1, 1000), (100, 50), (1000, 20)]


@pytest.mark.parametrize(("count", "rounds"), BATCHES)
@pytest.mark.parametrize("library", [RedlockFast])
def test_batch(
    benchmark: Any,
    contestant: Make,
    masters: Any,
    library: type[Contestant],
    count: int,
    rounds: int,
) -> None:
    """acquire_many and release_many on 5 masters."""
    client: Any = contestant(library, masters.urls[:USUAL])
    benchmark.group = f"batch of {count}, {USUAL} masters"
    benchmark.extra_info["pairs"] = count

    def batch(names: list[str]) -> None:
        assert client.batch(names) == count

    benchmark.pedantic(
        batch, setup=lambda: ((client.names.take(count),), {}), rounds=rounds, warmup_rounds=3
    )
    no_key_left(client, masters)


@floor_timed
@pytest.mark.parametrize(("count", "rounds"), BATCHES)
@pytest.mark.parametrize("mode", ["textbook", "coalescing"])
def test_batch_floor(
    benchmark: Any, floor: Callable[..., Any], masters: Any, mode: str, count: int, rounds: int
) -> None:
    """The same by the C client."""
    benchmark.group = f"batch of {count}, {USUAL} masters"
    benchmark.extra_info["pairs"] = count
    benchmark.pedantic(floor(masters.urls[:USUAL], count, mode).pair, rounds=rounds)


@pytest.mark.parametrize("library", [RedlockPy, Pottery])
def test_batch_loop(
    benchmark: Any, contestant: Make, masters: Any, library: type[Contestant]
) -> None:
    """The peers have no batches: what their users write instead, 100 pairs one by one.

    Beside a batch of 1000 take ten times as long.
    """
    client = contestant(library, masters.urls[:USUAL])
    benchmark.group = f"batch of 100, {USUAL} masters"
    benchmark.extra_info["pairs"] = 100

    pair = checked(benchmark, client)

    def loop(names: list[str]) -> None:
        for resource in names:
            pair(resource)

    benchmark.pedantic(
        loop, setup=lambda: ((client.names.take(100),), {}), rounds=5, warmup_rounds=1
    )
    no_key_left(client, masters)
