"""At a fixed rate

A service pauses between its locks, and a lock then costs more than in a tight loop. Here one thread
starts 200 locks a second. "CPU" is the time of the whole client process per lock, which includes
background threads and the call that sleeps.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from bench.harness.clients import RedisBlock, RedlockPy, WaitingBlock
from bench.harness.compare import Row, compare
from bench.harness.loads import Paced
from bench.harness.section import Effort, Item
from bench.harness.tls import hosted
from redlock_fast.testing import LocalMasters

ORDER = None
LOAD = Paced(200)


def run(effort: Effort) -> Iterator[Item]:
    measure = partial(compare, effort=replace(effort.brief, seconds=5 * effort.seconds), floor=None)
    ours = Row(WaitingBlock, LOAD)
    with LocalMasters(5) as servers:
        found = measure(servers, [ours, Row(RedlockPy, LOAD)])
    yield found.table("5 servers, loopback", published=False)
    with hosted() as (servers, urls):
        found = measure(servers, [ours, Row(RedisBlock, LOAD)], urls=urls)
    yield found.table("1 server, TLS, 1 ms away", published=False)
