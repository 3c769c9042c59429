"""pytest-benchmark: asyncio tasks that share one client."""

import asyncio

import pytest

from bench.harness import aio
from bench.tests.conftest import USUAL, no_key_left

PAIRS = 500


@pytest.mark.parametrize("count", [1, 100])
@pytest.mark.parametrize(
    "library", [aio.AsyncRedlockFast, aio.OnUvloop, aio.AsyncWithBlock, aio.AsyncGlide]
)
def test_tasks(benchmark, contestant, masters, library, count):
    client = contestant(library, masters.urls[:USUAL])
    benchmark.group = f"{PAIRS} pairs, {USUAL} masters, shared by tasks"

    async def work():
        for name in client.names.take(1 if benchmark.disabled else PAIRS // count):
            assert await client.pair(name)

    async def all_tasks():
        await asyncio.gather(*(work() for _ in range(count)))

    benchmark.pedantic(
        lambda: client.loop.run_until_complete(all_tasks()), rounds=5, warmup_rounds=1
    )
    no_key_left(client, masters)
