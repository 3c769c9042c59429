"""A web service

One uvicorn worker serves 32 connections and uses the same server. Each request locks a name of its
own and does no other work, so this is the most that an uncontended lock can cost a service.
"""

from __future__ import annotations

import asyncio
import itertools
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import redis.asyncio
import uvicorn

from bench.harness.compare import interleave
from bench.harness.measure import TTL, Result, quantile
from bench.harness.processes import FORK
from bench.harness.section import Effort, Item, Table
from bench.harness.servers import expect_no_keys
from bench.harness.tls import hosted
from redlock_fast.asyncio import Redlock

ORDER = 7
ROUTES = {"none": "none", "redis-py `Lock`": "peer", "redlock_fast": "ours"}
PATIENCE_S = 60
NUMBERS = itertools.count()


async def serve(listener: socket.socket, url: str, effort: Effort) -> None:
    """Answer `GET /ROUTE/NAME` under the lock NAME."""
    locks: dict[str, Any] = {
        "none": nullcontext,
        "peer": partial(redis.asyncio.Redis.from_url(url).lock, timeout=TTL / 1000),
        "ours": partial(Redlock(url, **effort.options).lock, wait=5_000),
    }

    async def app(scope: dict[str, Any], receive: Any, send: Any) -> None:
        _, route, name = scope["path"].split("/")
        async with locks[route](name):
            pass
        await send({"type": "http.response.start", "status": 204})
        await send({"type": "http.response.body"})

    config = uvicorn.Config(app, http="h11", lifespan="off", log_level="warning")
    await uvicorn.Server(config).serve([listener])


@contextmanager
def service(url: str, effort: Effort) -> Iterator[int]:
    """The port of a running service."""
    import uvloop

    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        process = FORK.Process(target=lambda: uvloop.run(serve(listener, url, effort)))
        process.start()
    try:
        yield port
    finally:
        process.kill()
        process.join()


async def requests(port: int, route: str, connections: int, seconds: float) -> Result:
    """Send requests for `seconds`, after an untimed one on each connection. A failure raises."""
    took: list[float] = []

    async def work(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, end: float) -> None:
        while True:
            began = time.perf_counter()
            writer.write(f"GET /{route}/web:{next(NUMBERS)} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
            head = await reader.readuntil(b"\r\n\r\n")
            if not head.startswith(b"HTTP/1.1 204"):
                raise RuntimeError(f"{route}: {head.splitlines()[0]!r}")
            took.append(time.perf_counter() - began)
            if time.perf_counter() >= end:
                return

    async with asyncio.timeout(PATIENCE_S):
        streams = [await asyncio.open_connection("127.0.0.1", port) for _ in range(connections)]
        await asyncio.gather(*(work(*stream, 0) for stream in streams))
        took.clear()
        start = time.perf_counter()
        await asyncio.gather(*(work(*stream, start + seconds) for stream in streams))
        rate = len(took) / (time.perf_counter() - start)
    for _, writer in streams:
        writer.close()
    took.sort()
    p50, p99 = (quantile(took, share) * 1e6 for share in (0.5, 0.99))
    return Result(len(took), 0, rate, p50, p99, took[-1] * 1e3, cpu_us=0)


def run(effort: Effort) -> Iterator[Item]:
    def load(route: str, seconds: float) -> Result:
        return asyncio.run(requests(port, route, 2 if effort.smoke else 32, seconds))

    with hosted() as (servers, urls), service(urls[0], effort) as port:
        runs = {label: partial(load, route) for label, route in ROUTES.items()}
        found = interleave(runs, replace(effort.brief, seconds=4 * effort.seconds))
        expect_no_keys(servers, "web:")
    rows = [
        [label, found.values(label), [us / 1000 for us in found.values(label, "p99_us")]]
        for label in ROUTES
    ]
    yield Table(["Lock", "Requests/s", "p99 (ms)"], rows)
