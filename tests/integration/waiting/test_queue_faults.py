"""The servers' queue while its first client, or a server, has trouble."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.helpers import SLACK_MS, Stopwatch, eventually, occupy
from support.world import queue_entries

from redlock_fast import NoQuorum


def queued(master):
    return len(queue_entries(master.command("GET", "a:redlock-queue")))


def test_a_first_waiter_that_cannot_win_does_not_block_the_queue(masters, make_client, make_proxy):
    cut = make_proxy(masters[2])
    cut.refusing = True
    first, second = make_client([masters[0], masters[1], cut]), make_client(masters)
    occupy([masters[1]], "a")  # left behind by a crashed client
    lock = make_client(masters).acquire("a", 60_000)
    with ThreadPoolExecutor() as pool, first, second:
        pool.submit(first.acquire, "a", 5000, wait=math.inf)
        eventually(lambda: queued(masters[0]) == 1)
        waiting = pool.submit(second.acquire, "a", 5000, wait=math.inf)
        eventually(lambda: queued(masters[0]) == 2)
        lock.release()
        assert waiting.result(20)


@pytest.mark.extra
def test_a_first_waiter_without_a_fence_does_not_block_the_queue(make_local_masters, make_client):
    masters = make_local_masters(1)
    first, second = (make_client(masters, quarantine=True, max_ttl=1000) for _ in "ab")
    first.enroll()
    occupy(masters, "a")
    with ThreadPoolExecutor() as pool, first, second:
        pool.submit(first.acquire, "a", 1000, wait=math.inf, fence=True)
        eventually(lambda: queued(masters[0]) == 1)
        waiting = pool.submit(second.acquire, "a", 1000, wait=math.inf)
        eventually(lambda: queued(masters[0]) == 2)
        masters[0].restart()
        assert waiting.result(20)


@pytest.mark.extra
def test_a_fair_caller_retries_after_a_timeout(make_local_masters, make_client):
    masters = make_local_masters(1)
    client = make_client(masters, master_timeout=50, retry_delay=20)
    masters[0].pause()
    threading.Timer(0.1, masters[0].resume).start()
    assert client.acquire("a", 5000, wait=600, fair=True)


@pytest.mark.slow
def test_a_wait_ends_within_one_master_timeout_of_its_limit(make_local_masters, make_client):
    masters = make_local_masters(1)
    client = make_client(masters, master_timeout=1500, retry_delay=100_000)
    occupy(masters, "a")
    threading.Timer(0.4, masters[0].pause).start()
    with Stopwatch() as watch, pytest.raises(NoQuorum):
        client.acquire("a", 5000, wait=800)
    masters[0].resume()
    assert watch.ms < 800 + 1500 + SLACK_MS
