"""Masters and clients for the benches; `pytest bench/` needs nothing else to run."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any, TypeAlias

import pytest

from bench.harness import machine
from bench.harness.clients import (
    CompatPottery,
    CompatRedlockPy,
    Contestant,
    Pottery,
    RedlockFast,
    RedlockPy,
    WithBlock,
)
from bench.harness.floor import FloorClock
from bench.harness.section import EFFORTS
from bench.harness.servers import expect_no_keys

MOST = 7
"""Masters started once for all benches; a bench with fewer takes the first of them."""
USUAL = 5
REDLOCKS = (RedlockFast, WithBlock, CompatRedlockPy, RedlockPy, CompatPottery, Pottery)

Make: TypeAlias = Callable[[type[Contestant], Sequence[str]], Contestant]


@pytest.fixture(scope="session")
def masters() -> Iterator[Any]:
    """MOST running masters."""
    from redlock_fast.testing import LocalMasters

    with LocalMasters(MOST) as started:
        yield started


@pytest.fixture(scope="session")
def unix_masters() -> Iterator[Any]:
    """USUAL running masters that listen on unix sockets only."""
    from redlock_fast.testing import LocalMasters

    with LocalMasters(USUAL, unix=True) as started:
        yield started


@pytest.fixture
def contestant(benchmark: Any) -> Iterator[Make]:
    """`contestant(library, urls)`: that client on these masters, closed after the bench."""
    with ExitStack() as stack:

        def make(library: type[Contestant], urls: Sequence[str]) -> Contestant:
            options = EFFORTS["smoke"].options if benchmark.disabled and library.native else {}
            client = library(urls, **options)
            stack.callback(client.close)
            return client

        yield make


class CurrentFloor:
    """The floor's clock for pytest-benchmark, which wants to know its timer beforehand."""

    clock: FloorClock

    def __call__(self) -> float:
        return self.clock.now()


floor_timer = CurrentFloor()
floor_timed = pytest.mark.benchmark(timer=floor_timer)
"""For benches that take the fixture `floor`: their time is what the C client says."""


@pytest.fixture
def floor() -> Iterator[Callable[..., FloorClock]]:
    """`floor(urls, batch=1)`: the C client; `.pair` is what to time."""
    with ExitStack() as stack:

        def make(urls: Sequence[str], batch: int = 1, mode: str = "textbook") -> FloorClock:
            floor_timer.clock = clock = FloorClock(urls, batch, mode)
            stack.callback(clock.close)
            return clock

        yield make


def checked(benchmark: Any, client: Contestant) -> Callable[[str], None]:
    """A pair that must be granted and released.

    Pottery's failures are only counted: now and then it does not get a free lock.
    """
    strict = type(client) is not Pottery
    benchmark.extra_info["failed"] = 0

    def pair(resource: str) -> None:
        try:
            good = client.pair(resource)
        except client.errors:
            if strict:
                raise
            good = False
        if not good:
            assert not strict
            benchmark.extra_info["failed"] += 1

    return pair


def bench_pairs(benchmark: Any, client: Contestant) -> None:
    """Time pairs, one by one."""
    pair, next_name = checked(benchmark, client), client.names.next
    benchmark(lambda: pair(next_name()))


def no_key_left(client: Contestant, masters: Any) -> None:
    """Pottery is exempt: its SETs may arrive after their own release."""
    if type(client) is not Pottery:
        expect_no_keys(masters, client.names.prefix)


def pytest_benchmark_update_json(output_json: dict[str, Any]) -> None:
    # Not in machine_info, which --benchmark-compare wants to be the same.
    output_json["redlock_fast"] = machine.describe()
