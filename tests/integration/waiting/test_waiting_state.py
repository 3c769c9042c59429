"""A client frees its bookkeeping for a lock's waiters, however the lock ends."""

import gc
import math
import signal
import sys
import threading
import time

import pytest
import redis
from support.facades import HANG_S
from support.helpers import HOUR, all_have, eventually, in_time, ms, occupy, vacate

ENDS = ["release", "unconfirmed", "batch", "token", "detach", "adopt", "expiry", "loss"]


def end(api, masters, client, lock, how):
    name = lock.resource
    match how:
        case "release" | "unconfirmed":
            api.call(lock.release, confirm=how == "release")
        case "batch":
            api.call(client.release_many, [lock])
        case "token":
            api.call(client.release_token, name, lock.token)
        case "detach":
            api.call(client.release_token, name, api.call(lock.detach))
        case "adopt":
            api.call(api.within, client.adopted_lock(name, lock.token, HOUR), list)
        case "expiry":
            api.call(lock.extend, ms(20))
        case "loss":
            vacate(masters, name)
            api.call(lock.extend)


@pytest.mark.parametrize("how", ENDS)
def test_a_name_is_acquired_again_without_a_pause_however_its_last_lock_ended(
    api, make_local_masters, how
):
    masters = make_local_masters(1)
    client = api.client(masters, retry_delay=HOUR)
    lock = api.call(client.acquire, "job", HOUR)
    end(api, masters, client, lock, how)
    eventually(lambda: not masters[0].keys())
    assert api.start(client.acquire, "job", HOUR, wait=math.inf).result(in_time(0)) is not None


@pytest.mark.parametrize("how", ENDS)
@pytest.mark.extra
def test_local_waiters_are_served_in_order(api, masters, how):
    client, served, waiters = api.client(masters, retry_delay=20), [], []
    lock = api.call(client.acquire, "job", HOUR)
    all_have(masters, "job", lock.token)
    for i in range(3):
        context = client.lock("job", wait=math.inf)
        waiters.append(api.start(api.within, context, lambda i=i: served.append(i)))
        eventually(lambda: api.call(client.stats)["waiting"] == len(waiters))
    end(api, masters, client, lock, how)
    for waiter in waiters:
        waiter.result(HANG_S)
    assert served == [0, 1, 2]
    assert api.call(client.stats)["waiting"] == 0


@pytest.mark.parametrize("dropped", [False, True])
def test_a_local_waiter_notices_a_release_by_another_client(api, masters, dropped):
    client = api.client(masters, retry_delay=20)
    lock = api.call(client.acquire, "job", HOUR)
    token = lock.token
    waiter = api.start(client.acquire, "job", HOUR, wait=math.inf)
    eventually(lambda: api.call(client.stats)["waiting"])
    if dropped:
        del lock
    assert api.call(api.client(masters).release_token, "job", token)
    assert waiter.result(HANG_S) is not None


@pytest.mark.slow
@pytest.mark.parametrize("how", [*ENDS, "dropped", "timeout"])
def test_memory_does_not_grow_with_the_number_of_lock_names(api, make_local_masters, caplog, how):
    caplog.set_level("ERROR", "redlock_fast")  # captured log records would look like a leak
    masters = make_local_masters(1)
    client, count = api.client(masters), 50

    def use(prefix):
        for i in range(count):
            name = f"order:{prefix}:{i}"
            if how == "timeout":
                occupy(masters, name)
                assert api.call(client.acquire, name, HOUR, wait=3) is None
            else:
                end(api, masters, client, api.call(client.acquire, name, HOUR), how)

    def blocks():
        gc.collect()
        return sys.getallocatedblocks()

    with redis.Redis.from_url(masters[0].url) as server, server.pubsub() as listener:
        # A release that reaches a subscriber seems to have waiters, so the client records the
        # lock's name. Subscribe to all releases, so that those records are tested too.
        listener.psubscribe("order:*")
        assert listener.get_message(timeout=HANG_S)
        use("first")
        before = blocks()
        # Bounded caches may grow for a while; a leak keeps at least one block for each name.
        for batch in range(1, 100):
            use(batch)
            if batch >= 10 and blocks() - before < batch * count / 2:
                return
    pytest.fail("memory grows with the number of names")


@pytest.mark.extra
@pytest.mark.parametrize("wait", [None, 150])
def test_a_wait_ends_in_time_while_others_take_the_lock_without_waiting(api, masters, wait):
    client = api.client(masters, retries=3, retry_delay=50, confirm_release=False)
    other = api.client(masters)
    for name in "abc":
        held = api.call(other.acquire, name, HOUR)
        waiter = api.start(client.acquire, name, HOUR, wait=wait)
        eventually(lambda waiter=waiter: waiter.done() or api.call(client.stats)["waiting"])
        limit = time.monotonic() + in_time(150)
        api.start(held.release)
        while not waiter.done():
            assert time.monotonic() < limit
            if (lock := api.call(client.acquire, name, HOUR, wait=0)) is not None:
                api.call(lock.release)
        waiter.result()


@pytest.mark.parametrize("wait", [None, 60])
def test_a_wait_ends_in_time_behind_a_caller_without_a_limit(api, masters, wait):
    occupy(masters, "job")
    client = api.client(masters, retries=3, retry_delay=20)
    api.start(client.acquire, "job", HOUR, wait=math.inf)
    eventually(lambda: api.call(client.stats)["waiting"])
    assert api.start(client.acquire, "job", HOUR, wait=wait).result(in_time(60)) is None


@pytest.mark.slow
def test_waiters_outlast_late_replies_and_a_long_local_hold(api, make_local_masters):
    masters = make_local_masters(1)
    client = api.client(masters)
    held = api.call(api.client(masters).acquire, "job", HOUR)
    blocks = []
    for _ in range(12):
        blocks.append(api.block(client.lock("job", wait=60_000)))
        eventually(lambda: api.call(client.stats)["waiting"] == len(blocks))
    for _ in range(2):
        masters.pause(0)
        time.sleep(0.35)
        masters.resume(0)
        time.sleep(0.1)
    api.call(held.release)
    # Hold the lock for 3 s. The client ends an unused subscription after 2 s, and the other eleven
    # waiters must still be served afterwards.
    assert not api.call(blocks[0].lock.wait_lost, 3000)
    for block in blocks:
        block.leave()


@pytest.mark.extra
@pytest.mark.versions
@pytest.mark.parametrize("fair", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_signal_handler_does_not_queue_behind_its_own_thread(make_client, masters, fair):
    client, got = make_client(masters, retry_delay=20), []
    held = make_client(masters).acquire("job", HOUR)

    def handler(*_):
        held.release()
        lock = client.acquire("job", HOUR, wait=10_000, fair=fair)
        got.append(lock is not None and lock.release())

    def interrupt():
        eventually(lambda: client.stats()["waiting"])
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, handler)
    sender = threading.Thread(target=interrupt)
    sender.start()
    try:
        assert client.acquire("job", HOUR, wait=HANG_S * 1000, fair=fair)
    finally:
        sender.join()
        signal.signal(signal.SIGUSR1, previous)
    assert got == [True]
