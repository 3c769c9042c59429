"""`semaphore()` limits the number of concurrent holders."""

import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from support.helpers import HOUR, are_clean, calls_of, eventually, occupy, refresh_stats, values_of
from support.world import queue_entries

from redlock_fast import NotAcquired
from redlock_fast._protocol.scripts import JOIN


def test_all_permits_can_be_acquired_with_wait_zero_and_one_more_is_refused(masters, make_client):
    clients = [make_client(masters), make_client(masters)]
    with ExitStack() as stack:
        locks = [stack.enter_context(clients[i % 2].semaphore("s", 12, wait=0)) for i in range(12)]
        assert sorted(lock.permit for lock in locks) == list(range(12))
        assert all(lock.resource == f"s:permit:{lock.permit}" for lock in locks)
        full = "^all permits of semaphore 's' are taken: its limit is 12 "
        with pytest.raises(NotAcquired, match=full), clients[0].semaphore("s", 12, wait=0):
            pass
        with clients[0].semaphore(b"s", 13, wait=0) as larger, clients[0].lock("s") as plain:
            assert (larger.resource, plain.permit) == (b"s:permit:12", None)


def test_permits_that_are_each_free_on_only_a_minority_are_not_granted(masters, client):
    occupy([masters[0], masters[1]], "s:permit:0")
    occupy([masters[1], masters[2]], "s:permit:1")
    with pytest.raises(NotAcquired), client.semaphore("s", 2, wait=20):
        pass


def test_bad_limits_are_refused(client):
    for limit in -1, 0, 1025, 2**80:
        with pytest.raises(ValueError, match="limit: expected 1 to 1024"):
            client.semaphore("s", limit)
    for limit in True, 2.0, "2", None:
        with pytest.raises(TypeError, match="limit"):
            client.semaphore("s", limit)


def test_clients_are_served_in_order(api, masters):
    def enter():
        client = api.client(masters, retry_delay=1000 * HOUR)
        return api.block(client.semaphore("s", 2, HOUR, wait=math.inf))

    def queued():
        values = values_of(masters, "s:permits:2:redlock-queue")
        return {len(queue_entries(value)) for value in values}

    blocks = [enter(), enter()]
    assert {block.lock.permit for block in blocks} == {0, 1}
    for count in range(3):
        eventually(lambda count=count: queued() == {count})
        blocks.append(enter())
    eventually(lambda: queued() == {3})
    for block, successor in zip(blocks, blocks[2:], strict=False):
        block.leave()
        assert successor.lock.permit == block.lock.permit


def block_queue(masters, limit):
    """Put an entry at the head of the semaphore's queue that never leaves."""
    for master in masters:
        queue = f"s:permits:{limit}:redlock-queue"
        master.command("EVAL", JOIN.text, 1, queue, f"{1:015}{0:024}1", HOUR)


def test_a_new_caller_takes_a_spare_permit_ahead_of_the_queue(api, masters):
    block_queue(masters, 40)
    for permit in range(38):
        occupy(masters, f"s:permit:{permit}")
    client = api.client(masters)
    api.call(client.connect)
    refresh_stats(masters)
    assert api.block(client.semaphore("s", 40, HOUR, wait=math.inf)).lock.permit in (38, 39)
    assert all(calls_of(master).get("mget", 0) <= 1 for master in masters)


def test_a_waiter_finds_the_only_free_permit_without_mget(api, masters):
    for master in masters:
        master.command("ACL", "SETUSER", "default", "-mget")
    for permit in range(1, 40):
        occupy(masters, f"s:permit:{permit}")
    client = api.client(masters, retry_delay=1000 * HOUR)
    assert api.block(client.semaphore("s", 40, HOUR, wait=math.inf)).lock.permit == 0


def test_an_endless_wait_for_the_callers_own_permit_logs_a_deadlock_warning(api, masters, caplog):
    client = api.client(masters)
    outer, inner = (client.semaphore("s", 1, wait=math.inf) for _ in range(2))
    api.start(api.within, outer, lambda: api.within(inner, bool))
    eventually(lambda: "deadlock" in caplog.text)


def test_a_local_waiter_gets_a_released_permit_without_pubsub(api, masters):
    for master in masters:
        master.command("ACL", "SETUSER", "default", "-@pubsub", "-time")
    client = api.client(masters, retry_delay=1000 * HOUR)
    first = api.block(client.semaphore("s", 1, HOUR))
    assert first.lock
    second = api.block(client.semaphore("s", 1, HOUR, wait=math.inf))
    eventually(lambda: api.call(client.stats)["waiting"])
    first.leave()
    assert second.lock


def test_threads_of_several_clients_never_exceed_the_limit(masters, make_client, hasty):
    permits = [threading.Lock() for _ in range(3)]

    def work(client):
        for _ in range(10):
            with client.semaphore("s", 3, HOUR, wait=math.inf) as lock:
                assert permits[lock.permit].acquire(blocking=False)
                time.sleep(0.001)
                permits[lock.permit].release()

    with ThreadPoolExecutor(12) as pool:
        list(pool.map(work, [make_client(masters) for _ in range(3)] * 4))
    eventually(lambda: are_clean(masters))


def test_a_waiter_changes_its_subscriptions_to_all_permits_in_one_write(api, masters):
    def subscribed():
        return {len(master.command("PUBSUB", "CHANNELS", "s:permit:*")) for master in masters}

    def wait_for_a_permit():
        first = api.block(holder.semaphore("s", 1, HOUR, wait=math.inf))
        assert first.lock
        second = api.block(waiter.semaphore("s", 40, HOUR, wait=math.inf))
        eventually(lambda: subscribed() == {40})
        reactor = waiter._driver.subscriber.reactor
        first.leave()
        assert second.lock.permit == 0
        eventually(lambda: subscribed() == {0})
        second.leave()
        return reactor.sockets.sends

    holder, waiter = api.client(masters), api.client(masters)
    for permit in range(1, 40):
        occupy(masters, f"s:permit:{permit}")
    wait_for_a_permit()  # warm-up, which opens the connections
    assert wait_for_a_permit() < 20 * len(masters)


@pytest.mark.extra
def test_a_wait_with_a_limit_polls_less_and_less_often(api, make_local_masters):
    servers = make_local_masters(1)
    occupy(servers, "s:permit:0")
    client = api.client(servers, retry_delay=5)
    refresh_stats(servers)
    with pytest.raises(NotAcquired):
        api.call(api.within, client.semaphore("s", 1, wait=2000), pytest.fail)
    # Polling every 5 ms for the whole 2,000 ms would send 400 SETs.
    assert 0 < calls_of(servers[0])["set"] < 100
