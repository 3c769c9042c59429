"""At `maxclients`, a drop-in works over its client's open connection, as its original does."""

import time
from contextlib import contextmanager

import pytest
import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry
from support.dropins import SINGLE, PythonRedisLock, RedisPy, RedisPyAsyncio, scene_of
from support.fakes import RESET
from support.helpers import HOUR, SLACK_MS, Stopwatch, eventually

from redlock_fast.compat import python_redis_lock


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


@pytest.fixture(params=SINGLE)
def scene(request, server):
    with scene_of(request.param) as scene:
        yield scene


def only(*kinds):
    return pytest.mark.parametrize("scene", kinds, indirect=True)


@contextmanager
def full(scene, client):
    """Leave only the connection of the program's client, and admit no other."""
    scene.call(client.config_set, "maxclients", 1)
    try:
        scene.call(client.client_kill_filter, _type="normal")
        yield
    finally:
        scene.call(client.config_set, "maxclients", 10_000)


@pytest.mark.parametrize("seconds", [None, 100])
@pytest.mark.parametrize("verb", ["acquire", "acquire_as"])
def test_each_call_works(scene, server, seconds, verb):
    client = scene.client(server)
    subject, rival = (scene.subject(client, seconds=seconds) for _ in range(2))
    with full(scene, client):
        assert not subject.locked()
        assert getattr(subject, verb)()
        assert rival.locked()
        assert not rival.acquire()
        if seconds:
            subject.replace()
            assert scene.call(client.ttl, subject.key) > 200
        subject.release()
        assert not scene.call(client.exists, subject.key)


@pytest.mark.parametrize("seconds", [None, 100])
@pytest.mark.parametrize("verb", ["acquire", "acquire_as"])
@pytest.mark.parametrize("is_inherited", [False, True])
def test_an_earlier_lock_is_extended_and_released(scene, server, seconds, verb, is_inherited):
    client = scene.client(server)
    subject = first = scene.subject(client, seconds=seconds)
    assert getattr(first, verb)()
    if is_inherited:
        subject = scene.subject(client, seconds=seconds)
        subject.inherit(first)
    with full(scene, client):
        if seconds:
            subject.replace()
            assert scene.call(client.ttl, subject.key) > 200
        subject.release()
        assert not scene.call(client.exists, subject.key)


def test_the_release_of_an_expired_lock_raises(scene, server):
    client = scene.client(server)
    subject = scene.subject(client, seconds=0.2)
    assert subject.acquire()
    eventually(lambda: not server.command("EXISTS", subject.key))
    with full(scene, client), pytest.raises(Exception, match="no longer owned"):
        subject.release()


def test_the_release_of_a_lock_that_another_has_taken_raises(scene, server):
    client = scene.client(server)
    subject = scene.subject(client)
    assert subject.acquire()
    server.command("SET", subject.key, "another holder")
    with full(scene, client):
        assert subject.locked()  # or a delete on the dead connection could explain the loss
        with pytest.raises(Exception, match="no longer owned"):
            subject.release()


@pytest.mark.timing
@only(RedisPy, PythonRedisLock)
def test_no_call_waits_for_a_backoff_or_for_the_clients_retries(scene, server):
    client = scene.client(server, retry=Retry(ConstantBackoff(SLACK_MS / 1000), 3))
    subject = scene.subject(client)
    with full(scene, client), Stopwatch() as watch:
        for _ in range(10):
            with subject.lock:
                assert subject.locked()
    assert watch.ms < SLACK_MS


@pytest.mark.extra
@only(PythonRedisLock)
@pytest.mark.parametrize("chosen", [None, "mine"])
def test_auto_renewal_renews_and_the_release_signals(scene, server, chosen):
    client = scene.client(server)
    lock = python_redis_lock.Lock(client, "res", 1, chosen, auto_renewal=True, signal_expire=HOUR)
    with full(scene, client):
        with lock:
            time.sleep(1.5)  # a command of this thread could need a second connection
        assert client.keys() == [b"lock-signal:res"]


@pytest.mark.extra
@only(RedisPy, PythonRedisLock)
def test_a_lock_with_a_default_timeout_raises_until_there_is_room(scene, server):
    client = scene.client(server)
    subject = scene.subject(client, seconds=None)
    subject.lock.default_timeout = 100
    with full(scene, client):
        for _ in range(3):
            with pytest.raises(redis.ConnectionError):
                subject.lock.acquire()
        assert not client.exists(subject.key)
    with subject.lock:
        assert client.ttl(subject.key) > 0


def test_a_release_whose_connection_breaks_uses_the_programs(scene, server, make_proxy):
    def break_connection(data):
        proxy.refusing = True  # as a TLS server at maxclients
        proxy.up.heal()
        return RESET

    proxy = make_proxy(server)
    subject = scene.subject(scene.client(proxy))
    assert subject.acquire_as()
    proxy.up.change = break_connection
    subject.release()
    assert not server.command("EXISTS", subject.key)


@only(RedisPy, RedisPyAsyncio)
@pytest.mark.parametrize("shared", ["lock object", "client", "server"])
def test_an_earlier_delete_does_not_end_a_lock_whose_token_is_used_again(scene, server, shared):
    clients = [scene.client(server)]
    clients.append(scene.client(server) if shared == "server" else clients[0])
    first, second = (scene.subject(client, seconds=None) for client in clients)
    assert first.acquire()
    token, again = first.lock.local.token, first if shared == "lock object" else second
    time.sleep(0.11)  # a younger lock is released without a look at the connection
    kept = {scene.call(client.client_id) for client in clients}
    scene.call(clients[0].config_set, "maxclients", 1)
    try:
        for row in scene.call(clients[0].client_list):
            if int(row["id"]) not in kept:
                scene.call(clients[0].client_kill_filter, _id=row["id"])
        first.release()
        assert scene.call(again.lock.acquire, token=token)
    finally:
        scene.call(clients[0].config_set, "maxclients", 10_000)
    # The drop-in's new connection sends what is still pending before this query.
    eventually(
        lambda: (
            first.locked() and len(server.command("CLIENT", "LIST").splitlines()) > 1 + len(kept)
        )
    )
    assert again.locked()
