"""A token that the caller has chosen: lost and late replies to its SET, and its late deletes."""

import asyncio
import threading
from ctypes import PyDLL

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from support.dropins import RedisPy, RedisPyAsyncio, scene_of
from support.fakes import RESET
from support.helpers import eventually

from redlock_fast.compat import python_redis_lock
from redlock_fast.compat.redis_lock import Lock


@pytest.fixture
def master(make_local_masters):
    return make_local_masters(1)[0]


@pytest.fixture
def proxy(master, make_proxy):
    return make_proxy(master)


@pytest.fixture(params=[RedisPy, RedisPyAsyncio])
def scene(request, proxy):
    with scene_of(request.param) as scene:
        yield scene


@pytest.fixture
def subject(scene, proxy):
    subject = scene.subject(scene.client(proxy))
    assert not subject.locked()  # connects
    subject.call(subject.lock.redis.ping)
    yield subject
    del subject.lock  # a held lock would keep its connection open


def reset_once(way):
    way.change = lambda data: way.heal() or RESET


@pytest.mark.extra
@pytest.mark.parametrize("late", ["up", "down"])
def test_a_slow_set_is_sent_once_and_grants_the_lock(subject, master, proxy, late):
    master.command("CONFIG", "RESETSTAT")
    getattr(proxy, late).holding = True
    timer = threading.Timer(1, proxy.heal)
    timer.start()
    assert subject.acquire_as()
    timer.join()
    subject.release()
    assert b"cmdstat_set:calls=1," in master.command("INFO", "commandstats")
    assert not master.keys()


def test_a_set_that_the_drop_ins_connection_cannot_see_grants_nothing(master):
    """Another database stands in for the old primary, on which a pool stays after a failover."""
    with redis.Redis(port=master.port) as client, Lock(client, "res", 100):
        client.select(1)
        assert not Lock(client, "res", 100).acquire(token="chosen", blocking=False)


def test_a_repeated_set_that_finds_its_own_key_is_not_already_acquired(master, proxy):
    def lose_reply_to_set(data):
        if b"\r\nNX\r\n" in data:
            proxy.up.heal()
            reset_once(proxy.down)
        return data

    retries = {"retry": Retry(NoBackoff(), 1), "retry_on_error": [redis.ConnectionError]}
    with redis.Redis(port=proxy.port, **retries) as client:
        proxy.up.change = lose_reply_to_set
        assert not python_redis_lock.Lock(client, "res", 100, "chosen").acquire(blocking=False)
    assert master.command("GET", "lock:res") == b"chosen"


def test_the_set_uses_the_clients_connection_so_that_wait_covers_it(master):
    with redis.Redis(port=master.port) as client:
        lock = Lock(client, "res", 100)
        number = client.client_id()
        assert not lock.locked()
        assert lock.acquire(token="chosen")
        assert b" cmd=set " in master.command("CLIENT", "LIST", "ID", number)
        lock.release()


@pytest.mark.parametrize("is_free", [True, False])
def test_a_lost_reply_neither_grants_nor_deletes_a_key_with_the_token(
    subject, master, proxy, is_free
):
    if not is_free:
        master.command("SET", "res", "chosen")
    reset_once(proxy.down)
    with pytest.raises(redis.ConnectionError):
        subject.acquire_as()
    assert subject.locked()
    assert master.command("GET", "res") == b"chosen"


@pytest.mark.parametrize("scene", [RedisPyAsyncio], indirect=True)
def test_a_cancelled_attempt_keeps_another_callers_lock_with_the_token(subject, master, proxy):
    master.command("SET", "res", "chosen")
    proxy.down.holding = True
    with pytest.raises(TimeoutError):
        subject.call(asyncio.wait_for, subject.lock.acquire(token="chosen"), 0.02)
    proxy.heal()
    assert subject.locked()


@pytest.mark.extra
@pytest.mark.timing
@pytest.mark.parametrize("late", ["up", "down"])
def test_a_reply_after_the_timeout_grants_the_lock_only_if_its_key_is_there(subject, proxy, late):
    subject.lock.timeout = 0.5
    proxy.refusing = getattr(proxy, late).holding = True
    timer = threading.Timer(0.8, proxy.heal)
    timer.start()
    assert subject.acquire_as() is (late == "up")
    timer.join()
    assert subject.locked() is (late == "up")


@pytest.mark.extra
@pytest.mark.timing
@pytest.mark.parametrize("flushes", [False, True])
def test_the_delete_of_a_failed_release_does_not_end_the_next_lock(master, proxy, flushes):
    with redis.Redis(port=proxy.port, socket_timeout=0.5, retry=Retry(NoBackoff(), 0)) as client:
        lock = Lock(client, "res", 100, blocking=False)
        assert lock.acquire(token="chosen")
        lock.release()
        assert lock.acquire(token="chosen")
        proxy.up.holding = True
        with pytest.raises(redis.TimeoutError):
            lock.release()
        master.command("DEL", "res")  # as if it had expired
        if flushes:
            master.command("SCRIPT", "FLUSH")
        timer = threading.Timer(0.05, proxy.heal)
        timer.start()
        # The delete may overtake the new SET. That attempt is then refused.
        assert lock.acquire(token="chosen", blocking=True)
        timer.join()
        assert lock.owned()
        proxy.reset()
        assert lock.owned()
        lock.release()


@pytest.mark.extra
def test_a_lock_with_a_default_timeout_expires_after_a_failed_release(make_local_masters):
    masters = make_local_masters(1)
    with redis.from_url(masters.urls[0]) as client:
        # Without a signal, whose list would count as a second expired key.
        lock = python_redis_lock.Lock(client, "res", id="chosen", signal_expire=0)
        lock.default_timeout = 10
        assert lock.acquire()
        client.save()
        masters.kill(0)
        with pytest.raises(redis.ConnectionError):
            lock.release()
        masters.restart(0, keep_data=True)
        assert client.get("lock:res") == b"chosen"
        eventually(lambda: not client.exists("lock:res"), seconds=15)
        assert client.info("stats")["expired_keys"] == 1  # it was not deleted


@pytest.mark.extra
@pytest.mark.timing
@pytest.mark.parametrize("reconnects", [False, True])
def test_the_first_lock_of_a_connection_outlasts_a_long_c_call(scene, master, reconnects):
    subject = scene.subject(scene.client(master), seconds=None)
    subject.lock.default_timeout = 0.8
    if reconnects:
        subject.locked()
        master.command("CLIENT", "KILL", "TYPE", "normal")
    assert subject.acquire_as()
    PyDLL(None).usleep(1_200_000)
    assert master.command("GET", "res") == b"chosen"
    subject.release()
    eventually(lambda: not master.keys())
