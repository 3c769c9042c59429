"""Mutual exclusion between competing clients during real Sentinel failovers."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from typing import NamedTuple

import pytest
import redis
from support.helpers import HOUR, eventually

from redlock_fast import NoQuorum, Redlock
from redlock_fast.testing import LocalCluster, LocalSentinel

pytestmark = pytest.mark.slow

TTL_S = 2
KINDS = "forced", "crash", "pause"


class Hold(NamedTuple):
    """An interval during which a client was entitled to believe that it held the lock."""

    start: float
    end: float
    fence: int = 0


@contextmanager
def ours(servers):
    def hold(keep):
        with suppress(NoQuorum):
            if lock := client.acquire("res", TTL_S * 1000, fence=True, renew=True):
                start = end = time.monotonic()
                while (now := time.monotonic()) and lock.held and keep(start):
                    end = now
                lock.release()
                return Hold(start, end, lock.fence)
        return None

    settings = {"quarantine": True, "max_ttl": TTL_S * 1000, "fence_from_clock": True}
    with Redlock(servers.url, master_timeout=300, retries=0, **settings) as client:
        yield hold


@contextmanager
def redis_py(servers):
    def hold(keep):
        lock, result = client.lock("res", timeout=TTL_S), None
        with suppress(redis.RedisError):
            if lock.acquire(blocking=False):
                start = time.monotonic()
                while (now := time.monotonic()) and lock.reacquire() and keep(start):
                    result = Hold(start, now)
                lock.release()
        return result

    manager = redis.Sentinel([("127.0.0.1", p) for p in servers.sentinels.ports], socket_timeout=1)
    with ExitStack() as stack, manager.master_for(servers.service) as client:
        for sentinel in manager.sentinels:
            stack.enter_context(sentinel)
        yield hold


def contend(contender, failovers):
    """Let four threads compete for a lock during failovers, and return their `Hold`s by start time.

    `contender` is `ours` or `redis_py`. Two threads create a new client after every ten attempts.
    The thread that has the lock when a failover begins keeps it for as long as it can.
    """
    holds, done = [], threading.Event()
    keep_if_before = 0.0

    def keep(start):
        time.sleep(0.02)
        return not done.is_set() and (start < keep_if_before or time.monotonic() < start + 0.3)

    def work(tries):
        while not done.is_set():
            with contender(servers) as hold:
                for _ in range(tries):
                    if result := hold(keep):
                        holds.append(result)
                    if done.wait(0.05):
                        break

    with LocalSentinel() as servers, ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(work, tries) for tries in (10, 10, 10**9, 10**9)]
        try:
            eventually(lambda: holds, 60)
            for i in range(failovers):
                servers.heal()
                keep_if_before = time.monotonic() + 0.3
                old = servers.primary
                servers.failover(KINDS[i % 3])
                old.resume()  # the old primary does not yet know of the failover
                settled = time.monotonic() + TTL_S
                # Wait up to 10 s for a new holder while the old one tries to keep the lock. A
                # timeout is no failure: the old holder's lock may have survived the failover.
                with suppress(AssertionError):
                    eventually(lambda: holds[-1].start > settled, 10)  # noqa: B023
                keep_if_before = 0.0
                eventually(lambda: holds[-1].start > settled, 60)  # noqa: B023
        finally:
            done.set()
        for worker in workers:
            worker.result()
    return sorted(holds)


def overlaps(holds):
    return [(first, second) for first, second in pairwise(holds) if second.start < first.end]


@pytest.mark.parametrize("run_number", range(5))
def test_sentinel_failovers_with_quarantine_give_no_overlapping_holders(run_number):
    holds = contend(ours, 10)
    assert overlaps(holds) == []
    assert all(first.fence < second.fence for first, second in pairwise(holds))


def test_sentinel_failovers_give_overlapping_holders_with_the_redis_py_lock():
    assert overlaps(contend(redis_py, 10))


def test_a_lock_on_three_clusters_survives_a_failover_that_loses_one_key(make_client):
    with LocalCluster(3, replicas=1) as first, LocalCluster(3) as second, LocalCluster(3) as third:
        clusters = first, second, third
        holder, rival = (make_client(clusters, master_timeout=500) for _ in range(2))
        primary = first.primary_of("res")
        primary.command("ACL", "SETUSER", "default", "-psync", "-sync")
        primary.command("CLIENT", "KILL", "TYPE", "replica")
        lock = holder.acquire("res", 6000, renew=True)
        eventually(primary.keys)
        assert sum(len(node.keys()) for node in first.nodes) == 1
        with ThreadPoolExecutor(1) as pool:
            failover = pool.submit(first.failover, "res", "crash")
            while not failover.done():
                assert not rival.acquire("res", HOUR)
                time.sleep(0.05)
        assert not rival.acquire("res", HOUR)
        eventually(lambda: failover.result().command("GET", "res") == lock.token.encode(), 30)
        assert lock.held
        assert lock.release()
