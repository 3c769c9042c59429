"""Drop-ins clamp durations and counts that stand for "never" to the native limits."""

import sys

import pytest
import redis
from support import dropins
from support.dropins import SEVERAL, SINGLE, Prefixing, scene_of

from redlock_fast.compat import python_redis_lock, redis_lock, redlock, redlock_py

HUGE = [10**10, 2.0**53, sys.maxsize, 10**30]
LIMIT_MS = 2**42
PATHS = pytest.mark.parametrize("mixins", [(), (Prefixing,)], ids=["fast", "direct"])


def is_clamped(master, key, mixins=()):
    return LIMIT_MS - 60_000 < master.command("PTTL", "shop:" * len(mixins) + key) <= LIMIT_MS


@pytest.mark.case("C125")
@pytest.mark.parametrize("kind", SINGLE + SEVERAL)
@PATHS
def test_a_lock_with_a_huge_ttl_excludes_a_rival_and_is_extended_and_released(
    kind, mixins, masters
):
    with scene_of(kind) as scene:
        client = scene.client(masters[0], *mixins)
        for seconds in HUGE:
            subject = scene.subject(client, seconds=seconds)
            assert subject.acquire()
            assert is_clamped(masters[0], kind.key, mixins)
            assert not scene.subject(client).acquire()
            if kind is not dropins.Glasslion:
                masters[0].command("EXPIRE", "shop:" * len(mixins) + kind.key, 100)
                subject.extend()
                assert is_clamped(masters[0], kind.key, mixins)
            assert kind is dropins.RedlockPy or subject.locked()
            subject.release()
            assert not masters[0].command("EXISTS", kind.key, f"shop:{kind.key}")


@pytest.mark.case("C125")
@pytest.mark.parametrize("kind", [*SINGLE, dropins.Aioredlock])
@PATHS
def test_a_lock_is_extended_by_a_huge_duration(kind, mixins, masters):
    with scene_of(kind) as scene:
        client = scene.client(masters[0], *mixins)
        for seconds in HUGE:
            subject = scene.subject(client)
            assert subject.acquire()
            args = [subject.held] if kind is dropins.Aioredlock else []
            scene.call(subject.lock.extend, *args, seconds)
            ttl_ms = masters[0].command("PTTL", "shop:" * len(mixins) + kind.key)
            assert abs(ttl_ms - LIMIT_MS) <= 100_000  # redis-py adds to the remaining 100 s
            subject.release()


@PATHS
def test_renewed_locks_take_a_huge_ttl(mixins, masters):
    with scene_of(dropins.PythonRedisLock) as scene:
        client = scene.client(masters[0], *mixins)
        lock = python_redis_lock.Lock(client, "res", sys.maxsize, auto_renewal=True)
        assert lock.acquire(timeout=sys.maxsize)
        assert is_clamped(masters[0], "lock:res", mixins)
        lock.release()
    with scene_of(dropins.Aioredlock) as scene:
        manager = scene.subject(scene.client(masters[0], *mixins)).lock
        manager.internal_lock_timeout = manager.retry_count = manager.retry_delay_max = sys.maxsize
        assert scene.call(manager.lock, "res").valid
        assert is_clamped(masters[0], "res", mixins)


@pytest.mark.parametrize("seconds", [10**10, sys.maxsize, sys.float_info.max])
def test_a_huge_blocking_timeout_outlasts_the_holder(seconds, masters):
    with redis.from_url(masters.urls[0]) as client:
        lock = redis_lock.Lock(client, "res", 100, sleep=0.01, blocking_timeout=seconds)
        client.set("res", "rival", px=150)
        with lock:
            assert client.get("res") == lock.local.token


@PATHS
def test_huge_retry_counts_retry_until_the_lock_is_free(mixins, masters):
    with scene_of(dropins.Glasslion) as scene:
        client = scene.client(masters[0], *mixins)
        client.set("res", "rival", px=50)
        assert redlock.RedLock("res", [client], sys.maxsize, retry_delay=10).acquire()
    with scene_of(dropins.Aioredlock) as scene:
        client = scene.client(masters[0], *mixins)
        manager = scene.subject(client).lock
        manager.retry_count = sys.maxsize
        manager.retry_delay_min = manager.retry_delay_max = 0.01
        scene.call(client.set, "other", "rival", px=50)
        assert scene.call(manager.lock, "other", 100).valid


def test_a_huge_retry_delay_is_accepted(masters):
    with redis.from_url(masters.urls[0]) as client:
        assert redlock.RedLock("one", [client], sys.maxsize, sys.maxsize).acquire()
        assert redlock_py.Redlock([client], sys.maxsize, sys.maxsize).lock("two", 100_000)
