"""From a release to the next holder

A library that notifies its waiters hands a lock over in about two round trips. One that polls takes
until its next attempt. Two processes alternate on one name, and the time runs from `release` in one
to the return of `acquire` in the other.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from bench.harness import node
from bench.harness.relay import delayed
from bench.harness.section import Effort, Figure, Item, Table
from redlock_fast.testing import LocalMasters

ORDER = 50
HELD_S = 0.02
"""How long each process holds the lock: long enough for the other to begin waiting."""
TTL = 10_000
WAIT = 5_000
NAME = "turns"
Acquire = Callable[[], Any]
"""Acquires the lock, and returns a function that releases it."""


# ------------------------------------------------------------------------------ clients


def ours(urls: Sequence[str]) -> Acquire:
    import redlock_fast

    client = redlock_fast.Redlock(urls, master_timeout=500)
    client.connect()

    def acquire() -> Any:
        lock = client.acquire(NAME, TTL, wait=WAIT)
        assert lock is not None
        return lock.release

    return acquire


def python_redis_lock(urls: Sequence[str]) -> Acquire:
    import redis
    import redis_lock

    client = redis.Redis.from_url(urls[0])

    def acquire() -> Any:
        lock = redis_lock.Lock(client, NAME, expire=TTL // 1000)
        assert lock.acquire(timeout=WAIT // 1000)
        return lock.release

    return acquire


def redis_py(urls: Sequence[str]) -> Acquire:
    import redis

    client = redis.Redis.from_url(urls[0])

    def acquire() -> Any:
        lock = client.lock(NAME, timeout=TTL / 1000, blocking_timeout=WAIT / 1000)
        assert lock.acquire()
        return lock.release

    return acquire


def redlock_py(urls: Sequence[str]) -> Acquire:
    import redlock

    client = redlock.Redlock(urls, retry_count=WAIT // 200)

    def acquire() -> Any:
        lock = client.lock(NAME, TTL)
        assert lock
        return lambda: client.unlock(lock)

    return acquire


def pottery(urls: Sequence[str]) -> Acquire:
    import pottery
    import redis

    masters = frozenset(redis.Redis.from_url(url) for url in urls)

    def acquire() -> Any:
        lock = pottery.Redlock(key=NAME, masters=masters, auto_release_time=TTL / 1000)
        assert lock.acquire(timeout=WAIT / 1000)
        return lock.release

    return acquire


CLIENTS: Mapping[str, Callable[[Sequence[str]], Acquire]] = {
    "redlock_fast": ours,
    "python-redis-lock": python_redis_lock,
    "redis-py Lock": redis_py,
    "redlock-py": redlock_py,
    "pottery": pottery,
}
ONE_MASTER = ("python-redis-lock", "redis-py Lock")


# ------------------------------------------------------------------------------ taking turns


def take_turns(acquire: Acquire) -> None:
    """Hold the lock for the seconds on each line of stdin. Print the times of grant and release."""
    for line in sys.stdin:
        release = acquire()
        print(time.monotonic(), flush=True)
        time.sleep(float(line))
        print(time.monotonic(), flush=True)
        release()


def measure(client: str, urls: Sequence[str], seconds: float) -> list[float]:
    """Milliseconds from one process' release to the other's grant."""
    command = [sys.executable, "-m", __spec__.name, client, *urls]
    if client in node.CLIENTS:
        command = node.command("turns", client, NAME, urls)
    gaps: list[float] = []
    with ExitStack() as stack:
        processes: list[Any] = []
        pipes: list[Any] = []
        for _ in range(2):
            process = stack.enter_context(
                subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
                )
            )
            stack.callback(process.kill)
            processes.append(process)
            pipes.append((process.stdin, process.stdout))

        def start(one: int) -> None:
            pipes[one][0].write(f"{HELD_S}\n")

        def time_of(one: int) -> float:
            return float(pipes[one][1].readline())

        for one in (0, 1):  # one untimed turn each, to connect
            start(one)
            time_of(one), time_of(one)
        holder = 0
        start(holder)
        time_of(holder)
        end = time.monotonic() + seconds
        while not gaps or time.monotonic() < end:
            start(1 - holder)
            released = time_of(holder)
            holder = 1 - holder
            gaps.append(1e3 * (time_of(holder) - released))
        time_of(holder)
        for pipe, _ in pipes:
            pipe.close()  # the process releases its lock and exits
        for process in processes:
            process.wait(WAIT / 1000)
    return gaps


def run(effort: Effort) -> Iterator[Item]:
    seconds = 6 * effort.seconds
    gaps = {}
    with LocalMasters(5) as servers:
        names = [*CLIENTS, *node.installed()]
        for name in (names[0], names[-1]) if effort.smoke else names:
            gaps[name] = measure(name, servers.urls, seconds)
        if not effort.smoke:
            with delayed(servers.urls, 10) as urls:
                gaps["redlock_fast, 10 ms round trip"] = measure("redlock_fast", urls, seconds)
    rows = [[name, 1 if name in ONE_MASTER else 5, times] for name, times in gaps.items()]
    yield Table(["Client", "Servers", "Latency (ms)"], rows)
    latency = statistics.median(gaps["redlock_fast"])
    yield Figure("Median latency", latency, "ms", at_most=3)


if __name__ == "__main__":
    take_turns(CLIENTS[sys.argv[1]](sys.argv[2:]))
