"""TLS

One thread and five servers unless stated. The C client shows what encryption alone costs.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial

from bench.harness.clients import RedisBlock, RedlockFast, WaitingBlock
from bench.harness.compare import TEXTBOOK, Row, compare, interleave
from bench.harness.floor import build_floor, run_floor
from bench.harness.loads import beside_computing_thread
from bench.harness.section import Effort, Figure, Item
from bench.harness.servers import server_version
from bench.harness.tls import with_tls

ORDER = None


def run(effort: Effort) -> Iterator[Item]:
    with (
        with_tls(5) as (servers, urls),
        closing(RedlockFast(servers.urls, **effort.options)) as plain,
        closing(RedlockFast(urls, **effort.options)) as secure,
    ):
        version = server_version(servers[0])
        runs = {plain.name: plain.run, f"{plain.name}, TLS": secure.run}
        # Leave out the C client if it does not compile, as when OpenSSL's headers are missing.
        with suppress(subprocess.CalledProcessError):
            build_floor(True)
            runs[TEXTBOOK] = partial(run_floor, servers.urls)
            runs[f"{TEXTBOOK}, TLS"] = partial(run_floor, urls, over_tls=True)
        found = interleave(runs, effort.brief)
        rows = [Row(client, beside_computing_thread) for client in (WaitingBlock, RedisBlock)]
        busy = compare(servers, rows, effort.brief, floor=None, urls=urls[:1])
    for name in runs:
        found.expect_success(name)
    for name in list(runs)[::2]:
        ratio = found.ratio(f"{name}, TLS", name, "p50_us")
        yield Figure(f"{name} on {version}: latency with TLS / without", ratio)
    ratio = busy.ratio(WaitingBlock.name, RedisBlock.name, "p50_us")
    yield Figure("1 server, beside a computing thread: p50 / redis-py Lock", ratio, at_most=0.55)
