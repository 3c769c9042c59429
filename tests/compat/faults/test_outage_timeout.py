"""An outage ends a wait when it would end the original's, or after `outage_timeout`."""

import math
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import redis
from support.dropins import SINGLE, scene_of
from support.helpers import SLACK_MS, Stopwatch, calls_of, eventually

from redlock_fast.compat._shared.fast_path import fast, pools


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


@pytest.fixture(params=SINGLE)
def scene(request, server, monkeypatch):
    # Close the internal clients, which would keep retrying their deletes on a dead server.
    monkeypatch.setattr(fast, "_open", set())
    with scene_of(request.param) as scene:
        yield scene
    pools._cache.clear()
    for client in list(fast._open):
        client.close()


@pytest.fixture
def lock_of(scene, monkeypatch):
    def make(client, *outage_timeout):
        lock = scene.subject(client).lock
        for seconds in outage_timeout:
            monkeypatch.setattr(type(lock), "outage_timeout", seconds)
        return lock

    return make


def await_waiter(scene, server):
    eventually(lambda: server.command("EXISTS", f"{scene.kind.key}:redlock-queue"))


@pytest.mark.extra
@pytest.mark.parametrize("seconds", [0, 0.5])
def test_an_outage_raises_after_that_time_and_the_clients_retries(scene, server, lock_of, seconds):
    pauses = []

    class Backoff(redis.backoff.NoBackoff):
        def compute(self, failures):
            pauses.append(failures)
            return 0

    retry = scene.kind.library.retry.Retry(Backoff(), 2)
    lock = lock_of(scene.client(server, retry=retry, retry_on_error=[OSError]), seconds)
    server.kill()
    with Stopwatch() as watch, pytest.raises(redis.ConnectionError):
        scene.call(lock.acquire)
    assert seconds * 990 <= watch.ms < seconds * 1000 + SLACK_MS
    assert pauses == [1, 2]


def test_a_new_call_raises_at_once_by_default(scene, server, lock_of):
    lock = lock_of(scene.client(server))
    server.kill()
    with Stopwatch() as watch, pytest.raises(redis.ConnectionError):
        scene.call(lock.acquire)
    assert watch.ms < SLACK_MS


@pytest.mark.parametrize("seconds", [0, pytest.param(1, marks=pytest.mark.extra)])
def test_an_outage_ends_the_wait_of_each_caller(scene, server, lock_of, seconds):
    client = scene.client(server)
    locks = [lock_of(client, seconds) for _ in range(3)]
    server.command("SET", scene.kind.key, "rival", "EX", 20)
    with ThreadPoolExecutor(len(locks)) as pool:
        calls = [pool.submit(scene.call, lock.acquire) for lock in locks]
        await_waiter(scene, server)
        try:
            with Stopwatch() as watch:
                server.kill()
                errors = [call.exception(5) for call in calls]
        finally:
            server.restart(keep_data=False)
    assert all(isinstance(error, redis.ConnectionError) for error in errors)
    assert seconds * 990 <= watch.ms < seconds * 1000 + 500 + SLACK_MS


@pytest.mark.extra
@pytest.mark.parametrize("remedy", ["outage_timeout", "retry"])
def test_a_waiter_outlasts_a_restart_if_it_is_told_to(scene, server, lock_of, remedy):
    if remedy == "retry":
        retry = scene.kind.library.retry.Retry(redis.backoff.ConstantBackoff(0.1), 100)
        waiter = lock_of(scene.client(server, retry=retry, retry_on_error=[OSError]))
    else:
        waiter = lock_of(scene.client(server), 10)
    server.command("SET", scene.kind.key, "rival", "EX", 20)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(scene.call, waiter.acquire)
        await_waiter(scene, server)
        server.kill()
        time.sleep(0.7)
        server.restart(keep_data=False)
        assert waiting.result()


@pytest.mark.extra
def test_a_holder_that_comes_back_at_once_does_not_pass_a_waiter(scene, server, lock_of):
    client = scene.client(server)
    holder, waiter = lock_of(client), lock_of(client)

    def take_turn():
        assert scene.call(waiter.acquire)
        server.command("INCR", "turns")
        scene.call(waiter.release)

    with ThreadPoolExecutor(1) as pool:
        assert scene.call(holder.acquire)
        pool.submit(take_turn)
        time.sleep(SLACK_MS / 1000)  # a wait behind a local holder need not show on the server
        scene.call(holder.release)
        assert scene.call(holder.acquire)
        had_turn = server.command("EXISTS", "turns")
        scene.call(holder.release)
    assert had_turn


def test_a_bad_value_is_refused_before_the_key_is_set(scene, server, lock_of):
    client = scene.client(server)
    for value in None, "5", True, -1, -0.0001, math.nan, math.inf:
        with pytest.raises((TypeError, ValueError), match="outage_timeout: expected"):
            scene.call(lock_of(client, value).acquire)
    assert not server.command("EXISTS", scene.kind.key)
    assert scene.call(lock_of(client, 10**30).acquire)


def test_a_connected_client_acquires_although_the_server_is_at_maxclients(scene, server):
    client = scene.client(server)
    subject = scene.subject(client)
    scene.call(client.set, subject.key, "another holder", px=300)
    scene.call(client.config_set, "maxclients", 1)
    try:
        assert scene.call(subject.lock.acquire)
        assert scene.call(getattr(subject.lock, "owned", lambda: subject.lock._held))
        subject.release()
        assert not scene.call(client.exists, subject.key)
        assert scene.call(client.info, "commandstats")["cmdstat_set"]["calls"] < 50
    finally:
        scene.call(client.config_set, "maxclients", 10_000)


def is_refused(call):
    with suppress(redis.ConnectionError):
        call()
        return False
    return True


def test_a_connected_client_acquires_although_new_connections_are_closed(scene, server, make_proxy):
    proxy = make_proxy(server)
    client = scene.client(proxy)
    subject = scene.subject(client)
    scene.call(client.set, subject.key, "another holder", px=300)
    proxy.refusing = True  # as a TLS server at maxclients
    for _ in range(2):
        assert scene.call(subject.lock.acquire)
        subject.release()
    assert not server.command("EXISTS", subject.key)
    assert calls_of(server)["set"] < 20
    proxy.heal()
    eventually(lambda: not is_refused(subject.locked))  # which first sends what is still queued
