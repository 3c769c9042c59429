"""The servers' wait queue when its first client or a server fails."""

import math
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.fakes import CLOSE, PASS
from support.helpers import HOUR, PATIENT, SLACK_MS, Stopwatch, closed_port, eventually, occupy
from support.world import queue_entries

from redlock_fast import NoQuorum, Redlock
from redlock_fast._protocol.scripts import JOIN


def queued(master):
    return len(queue_entries(master.command("GET", "a:redlock-queue")))


def test_a_first_waiter_that_cannot_reach_a_quorum_does_not_block_the_queue(
    masters, make_client, make_proxy
):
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
def test_a_first_waiter_that_cannot_get_a_fencing_token_does_not_block_the_queue(
    make_local_masters, make_client
):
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


@pytest.mark.extra
@pytest.mark.versions
def test_a_waiter_stops_subscribing_where_a_proxy_closes_the_connection(api, make_fake):
    def twemproxy(command, talk):
        return CLOSE if command[0] == b"SUBSCRIBE" else PASS

    fake = make_fake(twemproxy)
    fake.data[b"a"] = (b"rival", math.inf)
    client = api.client([fake.url], retry_delay=10)
    waiter = api.start(client.acquire, "a", HOUR, wait=math.inf)
    eventually(lambda: len(fake.named("SUBSCRIBE")) >= 3, 20)
    polls = len(fake.named("SET"))
    # The client must give up after three SUBSCRIBEs. Its pause before a reconnect grows by 0.5 s
    # per failure, so a fourth would be due after 1.5 s. Sleep for longer than that.
    time.sleep(2)
    eventually(lambda: len(fake.named("SET")) > polls + 10, 20)
    assert len(fake.named("SUBSCRIBE")) == 3
    assert client._driver.subscriber.is_refused()
    fake.data.clear()
    assert waiter.result(20)


@pytest.mark.extra
@pytest.mark.parametrize("method", ["lock", "read_lock", "write_lock"])
def test_a_waiter_on_a_demoted_primary_reconnects_and_acquires_on_the_new_one(
    api, make_local_masters, make_proxy, method
):
    """The proxy sends new connections to the new primary, but open ones stay on the old one."""
    old, new = make_local_masters(2)
    endpoint = make_proxy(old)
    occupy([old], "a")
    # With this entry ahead of it, the waiter sends only queue commands and no SET.
    ahead = f"{1:015}{0:024}1"
    old.command("EVAL", JOIN.text, 1, "a:redlock-queue", ahead, HOUR)
    block = api.block(getattr(api.client([endpoint]), method)("a", HOUR, wait=math.inf))
    eventually(lambda: queued(old) == 2)
    endpoint.master = new
    with closed_port() as port:
        old.command("REPLICAOF", "127.0.0.1", port)
        assert block.lock.held
    assert new.command("EXISTS", "a")
    block.leave()


@pytest.mark.parametrize("method", ["lock", "read_lock", "write_lock"])
def test_callers_behind_a_local_waiter_raise_no_quorum_during_a_quarantine(
    api, make_local_masters, method
):
    masters = make_local_masters(1)
    client = api.client(masters, quarantine=True)
    api.block(getattr(client, method)("a", wait=math.inf))
    eventually(lambda: api.call(client.stats)["waiting"])
    for wait in 0, 20:
        with pytest.raises(NoQuorum, match="QUARANTINED"):
            api.call(api.within, getattr(client, method)("a", wait=wait), pytest.fail)


def test_a_caller_that_acquires_out_of_turn_keeps_the_queue_entry_of_its_client(make_local_masters):
    (master,) = masters = make_local_masters(1)
    master.command("SET", "a", "rival")
    settings = {"retry_delay": 10 * HOUR, "master_timeout": PATIENT}
    first, ours, last = (Redlock(masters.urls, **settings) for _ in range(3))
    with ThreadPoolExecutor() as pool, first, ours, last:
        for count, client in enumerate((first, ours, last), 1):
            pool.submit(client.acquire, "a", HOUR, wait=math.inf, fair=True)
            eventually(lambda count=count: queued(master) == count)
        entry = queue_entries(master.command("GET", "a:redlock-queue"))[1]
        # If `first` takes the free key before `ours` does, the acquire below just returns None.
        master.command("DEL", "a")
        if lock := ours.acquire("a", HOUR, wait=5):
            lock.release()
        # A round trip, so that the client's earlier commands have run.
        assert ours.locked("b") is False
        eventually(lambda: first.stats()["acquired"])
        assert queue_entries(master.command("GET", "a:redlock-queue"))[-2] == entry


def test_a_signal_handler_does_not_hand_its_lock_to_the_waiter_that_it_interrupted(
    make_local_masters,
):
    masters = make_local_masters(1)
    masters[0].command("SET", "a", "rival")
    granted = []

    def handler(*_):
        masters[0].command("DEL", "a")
        for _ in range(2):
            lock = client.acquire("a", HOUR, wait=1000)
            granted.append(lock is not None and lock.release())

    def interrupt_the_wait():
        eventually(lambda: masters[0].command("PUBSUB", "NUMSUB", "a:released")[1])
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        with ThreadPoolExecutor() as pool, Redlock(masters.urls) as client:
            pool.submit(interrupt_the_wait)
            assert client.acquire("a", HOUR, wait=30_000)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert granted == [True, True]
