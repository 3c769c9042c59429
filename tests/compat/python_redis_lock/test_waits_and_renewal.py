"""python-redis-lock's waiters and renewal outlast what the original's do."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from support.helpers import calls_of, eventually, refresh_stats

from redlock_fast.compat.python_redis_lock import Lock


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


@pytest.fixture
def client(server):
    with redis.Redis.from_url(server.url) as client:
        yield client


@pytest.mark.parametrize("expire", [None, 100])
def test_a_timeout_of_zero_waits_without_a_limit(server, client, expire):
    server.command("SET", "lock:res", "rival", "PX", 200)
    lock = Lock(client, "res", expire)
    assert lock.acquire(timeout=0)
    lock.release()


@pytest.mark.extra
def test_a_waiter_outlasts_a_refusal_of_writes_without_adding_load(server, client):
    server.command("SET", "lock:res", "rival")
    lock = Lock(client, "res", 100)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(lock.acquire, timeout=20)
        eventually(lambda: server.command("EXISTS", "lock:res:redlock-queue"))
        server.command("CONFIG", "SET", "maxmemory", 1)
        refresh_stats([server])
        time.sleep(1.5)
        calls = sum(calls_of(server).values())
        server.command("CONFIG", "SET", "maxmemory", 0)
        server.command("DEL", "lock:res")
        assert waiting.result()
    lock.release()
    assert calls < 150


def test_a_failed_renewal_through_the_client_is_retried_before_the_next_one_is_due(server):
    class Failing(redis.Redis):
        failures = 0

        def execute_command(self, *words, **options):
            if words[0] == "EVALSHA" and self.failures:
                self.failures -= 1
                raise redis.ConnectionError
            return super().execute_command(*words, **options)

    with Failing.from_url(server.url) as client, Lock(client, "res", 1.5, auto_renewal=True):
        client.failures = 3  # at the usual interval, the third would come after the key's ttl
        eventually(lambda: not client.failures)
        assert eventually(lambda: not 0 <= client.pttl("lock:res") < 1000)
        assert client.exists("lock:res")
