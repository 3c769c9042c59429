"""Semaphores, readers and writers, and groups

Each caller is a process that holds its lock for 10 ms and asks again at once, on three servers.
The round trips of `lock_all` are its latency divided by that of one lock, through a 10 ms relay.
"""

from __future__ import annotations

import itertools
import math
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from bench.harness.processes import FORK, Ready, in_processes
from bench.harness.relay import delayed
from bench.harness.section import Effort, Figure, Item
from redlock_fast import Redlock
from redlock_fast.testing import LocalMasters

ORDER = None
WORK_S = 0.01
PERMITS = 3
Turn = tuple[float, float]
"""How long a caller waited, and the share of the run for which it then held the lock."""


def contend(
    urls: Sequence[str], effort: Effort, roles: Sequence[Callable[[Redlock], Any]]
) -> list[list[Turn]]:
    """Run one process for each role, and return their turns. A role creates the lock to enter."""
    seconds = 10 * effort.seconds
    started = FORK.Value("i", 0)

    def work(ready: Ready) -> tuple[int, list[Turn]]:
        with started.get_lock():
            role = started.value
            started.value += 1
        turns: list[Turn] = []
        with Redlock(urls, **effort.options) as client:
            client.connect()
            end = ready() + seconds
            while (asked := time.monotonic()) < end or not turns:
                with roles[role](client):
                    granted = time.monotonic()
                    time.sleep(WORK_S)
                    held = max(min(time.monotonic(), end) - granted, 0)
                turns.append((granted - asked, held / seconds))
        return role, turns

    return [turns for _, turns in sorted(in_processes(len(roles), work))]


def entry_seconds(context: Any, times: int) -> float:
    """The median time to enter a block."""
    found = []
    for _ in range(times):
        start = time.monotonic()
        with context:
            found.append(time.monotonic() - start)
    return statistics.median(found)


def p99_ms(turns: Sequence[Turn]) -> float:
    return 1e3 * sorted(turns)[len(turns) * 99 // 100][0]


def run(effort: Effort) -> Iterator[Item]:
    with LocalMasters(3) as servers:
        roles = [lambda client: client.semaphore("partner", PERMITS, wait=math.inf)] * 8
        turns = list(itertools.chain(*contend(servers.urls, effort, roles)))
        busy = 100 * sum(share for _, share in turns) / PERMITS
        yield Figure("Semaphore of 3, 8 processes: permits in use", busy, "%", at_least=90)
        yield Figure("Semaphore of 3, 8 processes: p99 wait", p99_ms(turns), "ms")

        roles = [lambda client: client.write_lock("prices", wait=math.inf)]
        roles += [lambda client: client.read_lock("prices", wait=math.inf)] * 6
        writer, *readers = contend(servers.urls, effort, roles)
        yield Figure("A writer beside 6 readers: p99 wait", p99_ms(writer), "ms", at_most=100)
        yield Figure("Those readers: p99 wait", p99_ms(list(itertools.chain(*readers))), "ms")

        with delayed(servers.urls, 10) as urls, Redlock(urls, master_timeout=3000) as client:
            client.connect()
            one = entry_seconds(client.lock("one"), 3 * effort.rounds)
            ten = entry_seconds(client.lock_all(map(str, range(10))), 3 * effort.rounds)
        yield Figure("lock_all of 10 free names", ten / one, "round trips", at_most=1.2)
