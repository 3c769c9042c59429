"""Short-lived managers and processes release their locks while a server is slow, hung or dead."""

import gc
import os
import time
from functools import partial

import pytest
import redis
from support import dropins
from support.dropins import scene_of
from support.helpers import (
    HOUR,
    SLACK_MS,
    Stopwatch,
    are_clean,
    clients_of,
    descriptors,
    eventually,
    new_threads_sleep,
    occupy,
    thread_count,
    thread_ids,
)

from redlock_fast.compat._shared.fast_path import fast, pools
from redlock_fast.compat.redlock_py import Lock, Redlock

pytestmark = pytest.mark.extra


@pytest.fixture
def servers(make_local_masters):
    yield make_local_masters(3)
    pools._cache.clear()
    for client in list(fast._open):
        client.close()


@pytest.fixture
def far(servers, make_proxy):
    proxy = make_proxy(servers[2])
    proxy.up.delay_ms = proxy.down.delay_ms = 15
    return proxy


@pytest.fixture
def urls(servers, far):
    return [*servers.urls[:2], far.url]


def held(servers, name="res"):
    """Set a lock's keys as another process would, and return its `Lock` tuple."""
    occupy(servers, name)
    return Lock(HOUR, name, b"rival")


@pytest.mark.timing
@pytest.mark.parametrize("delay_ms", [15, 70])
def test_an_unlock_reaches_a_distant_server_even_if_the_manager_is_dropped_at_once(
    servers, far, urls, delay_ms
):
    far.up.delay_ms = far.down.delay_ms = delay_ms
    for name in "abc":
        Redlock(urls).unlock(held(servers, name))
    eventually(lambda: are_clean(servers))


@pytest.mark.timing
@pytest.mark.linux("fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_an_unlock_reaches_a_distant_server_even_if_the_forked_child_exits_at_once(servers, urls):
    with Redlock(urls) as manager:
        manager.unlock(held(servers, "parent's"))
        lock = held(servers)
        if not (pid := os.fork()):
            try:
                manager.unlock(lock)
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
        eventually(lambda: are_clean(servers))


@pytest.mark.timing
@pytest.mark.linux("fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_closing_a_manager_on_user_supplied_clients_reconnects_to_send_a_delete(servers, far, urls):
    far.up.delay_ms = far.down.delay_ms = 2
    if not (pid := os.fork()):
        try:
            with Redlock([redis.from_url(url) for url in urls]) as manager:
                lock = manager.lock("res", HOUR)
                server = redis.from_url(servers[2].url)
                eventually(lambda: server.exists("res"))
                server.client_kill_filter(_type="normal")
                time.sleep(0.1)
                manager.unlock(lock)
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0
    eventually(lambda: are_clean(servers))


@pytest.mark.timing
def test_a_release_reaches_a_distant_server_even_if_the_asyncio_manager_closes_at_once(
    servers, far
):
    far.up.delay_ms = far.down.delay_ms = 70
    occupy(servers, "res")
    with scene_of(dropins.Aioredlock) as scene:
        subject = scene.subject(*map(scene.client, (servers[0], servers[1], far)))
        scene.call(subject.module.Lock(subject.lock, "res", "rival").release)
    eventually(lambda: are_clean(servers))


@pytest.mark.linux("/proc")
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_dropped_managers_leave_no_thread_for_a_failed_server(servers, fault):
    locks = [held(servers, name) for name in "abc"]
    getattr(servers, fault)(2)
    threads, files = thread_count(), len(descriptors())
    for lock in locks:
        before = thread_ids()
        manager = Redlock(servers.urls)
        manager.unlock(lock)
        # The background thread sleeps between its retries of the delete.
        eventually(partial(new_threads_sleep, before))
    del manager
    gc.collect()
    eventually(lambda: thread_count() <= threads and len(descriptors()) <= files)
    assert are_clean([servers[0], servers[1]])
    if fault == "pause":
        servers.resume(2)


@pytest.mark.parametrize("ending", ["unlocked and kept", "left to expire"])
def test_a_lock_does_not_keep_its_dropped_manager_connected(servers, ending):
    servers.kill(2)
    threads, files = thread_count(), len(descriptors())
    kept = []
    for name in "abc":
        manager = Redlock(servers.urls)
        lock = manager.lock(name, HOUR)
        assert lock
        if ending == "unlocked and kept":
            manager.unlock(lock)
            kept.append(lock)
    del manager, lock
    gc.collect()
    with Stopwatch() as watch:
        eventually(lambda: thread_count() <= threads and len(descriptors()) <= files)
    assert watch.ms < 3000


def test_a_dropped_manager_goes_on_deleting_until_a_quorum_has_replied(servers, far):
    threads = thread_count()
    manager = Redlock([far.url])
    lock = manager.lock("own", HOUR)
    far.refusing = True
    far.reset()
    manager.unlock(lock)
    # The call may have begun one connection. A second one comes from the background thread.
    accepted = far.accepted
    eventually(lambda: far.accepted >= accepted + 2)
    del manager
    gc.collect()
    far.heal()
    eventually(lambda: not servers[2].command("EXISTS", "own"))
    # The background thread exits once the delete's reply has come through the proxy.
    eventually(lambda: thread_count() <= threads)


def test_a_long_lived_manager_deletes_the_key_on_a_server_that_recovers(servers, far, urls):
    far.refusing = True
    with Redlock(urls) as manager:
        manager.unlock(held(servers))
        far.heal()
        eventually(lambda: are_clean(servers))


@pytest.mark.timing
@pytest.mark.parametrize("fault", ["distant", "hung", "hung from the start"])
def test_a_long_lived_manager_waits_for_a_slow_server_only_on_its_first_unlock(
    servers, far, urls, fault
):
    locks = [held(servers, f"res {i}") for i in range(41)]
    clients = [redis.from_url(url) for url in urls]
    far.down.holding = fault == "hung from the start"
    manager = Redlock(clients)
    manager.unlock(locks.pop())
    far.down.holding = fault != "distant"
    with Stopwatch() as watch:
        for lock in locks:
            manager.unlock(lock)
            Redlock(clients).close()  # like a web app that creates a manager per request
    assert watch.ms < SLACK_MS
    far.heal()
    eventually(lambda: are_clean(servers))
    for client in clients:
        client.close()


@pytest.mark.timing
def test_close_does_not_wait_for_another_managers_deletes(servers, far, urls):
    clients = [redis.from_url(url) for url in urls]
    far.down.holding = True
    Redlock(clients).unlock(held(servers))  # this delete stays pending for the hung server
    with Stopwatch() as watch:
        for _ in range(40):
            with Redlock(clients) as manager:
                manager.unlock(manager.lock("own", HOUR))
    assert watch.ms < SLACK_MS
    far.heal()
    eventually(lambda: are_clean(servers))
    for client in clients:
        client.close()


@pytest.mark.parametrize(
    "kind", [dropins.Glasslion, dropins.RedlockPy, dropins.Pottery, dropins.PotteryAsyncio]
)
def test_a_release_reaches_a_disconnected_distant_server_after_the_lock_is_dropped(
    servers, far, monkeypatch, kind
):
    monkeypatch.setattr(dropins, "patient", lambda kind, timeout: kind)
    with scene_of(kind) as scene:
        subject = kind(scene.call, [scene.client(each) for each in (servers[0], servers[1], far)])
        assert subject.acquire()
        eventually(lambda: servers[2].command("EXISTS", kind.key))
        time.sleep(0.1)
        far.reset()
        far.up.delay_ms = far.down.delay_ms = 150
        time.sleep(0.1)
        subject.release()
        del subject
        while scene.clients:
            scene.close(scene.clients.pop())
        gc.collect()
        eventually(lambda: are_clean(servers))
        eventually(lambda: not clients_of(servers[2]))
