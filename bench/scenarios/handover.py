"""How soon a lock that is released is another process': two processes take strict turns.

    python bench/turns.py [CLIENT ...]

Each process wants the lock while the other one holds it. Starts its own masters. Clients that know
one master only use the first of five.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from bench.harness import node

HELD_S = 0.02
"""So long that the other process waits already."""
TTL = 10_000
WAIT = 5_000
NAME = "turns"
Acquire = Callable[[], Any]
"""Gives what releases the lock."""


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
    """For each line that comes, hold the lock for so many seconds; print from when to when."""
    for line in sys.stdin:
        release = acquire()
        print(time.monotonic(), flush=True)
        time.sleep(float(line))
        print(time.monotonic(), flush=True)
        release()


def measure(client: str, urls: Sequence[str], seconds: float) -> dict[str, Any]:
    """Milliseconds from one process' release to the other's grant."""
    command = [sys.executable, "-m", __spec__.name, "--process", client, *urls]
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

        for one in (0, 1):  # connected, before anything counts
            start(one)
            time_of(one), time_of(one)
        holder = 0
        start(holder)
        time_of(holder)
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            start(1 - holder)
            released = time_of(holder)
            holder = 1 - holder
            gaps.append(1e3 * (time_of(holder) - released))
        time_of(holder)
        for pipe, _ in pipes:
            pipe.close()  # and the process ends, after its release
        for process in processes:
            process.wait(WAIT / 1000)
    gaps.sort()
    return {
        "name": client,
        "masters": 1 if client in ONE_MASTER else len(urls),
        "turns": len(gaps),
        "p50_ms": statistics.median(gaps),
        "p99_ms": gaps[int(len(gaps) * 0.99)],
    }


def text_of(rows: Sequence[Mapping[str, Any]]) -> str:
    """One line for each client."""
    return "\n".join(
        f"{row['name']:18} {row['masters']} master{'s' if row['masters'] > 1 else ' '} "
        f"p50 {row['p50_ms']:6.1f} ms, p99 {row['p99_ms']:6.1f} ms, {row['turns']} turns"
        for row in rows
    )


def all_clients(urls: Sequence[str], seconds: float) -> list[dict[str, Any]]:
    """Each client that is installed."""
    return [measure(name, urls, seconds) for name in (*CLIENTS, *node.installed())]


def main() -> None:
    """Measure what is asked for, and print; or be one of the processes."""
    if sys.argv[1:2] == ["--process"]:
        take_turns(CLIENTS[sys.argv[2]](sys.argv[3:]))
        return
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("client", nargs="*", default=[*CLIENTS, *node.installed()])
    from redlock_fast.testing import LocalMasters

    with LocalMasters(5) as masters:
        for name in parser.parse_args().client:
            print(text_of([measure(name, masters.urls, 4.0)]), flush=True)


if __name__ == "__main__":
    main()
