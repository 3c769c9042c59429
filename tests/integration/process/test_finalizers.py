"""A generator that is garbage collected inside a lock's block still releases the lock.

The collector clears weak references before it runs finalizers, so the release cannot use them.
"""

import gc
import socket
import subprocess
import sys
import time

import pytest
import redis
from support.helpers import HOUR, eventually

from redlock_fast import Redlock
from redlock_fast.compat import pottery, python_redis_lock, redis_lock, redlock, redlock_py


def block(context):
    with context:
        yield


def nested(url):
    client = Redlock(url)
    with client.lock("res", HOUR, reentrant=True), client.lock("res", HOUR, reentrant=True):
        yield


def managed(url):
    manager = redlock_py.Redlock([url])
    lock = manager.lock("res", HOUR)
    try:
        yield
    finally:
        manager.unlock(lock)


GENERATORS = {
    "lock": lambda url: block(Redlock(url).lock("res", HOUR)),
    "group": lambda url: block(Redlock(url).lock_all(["res", "other"], HOUR)),
    "reader": lambda url: block(Redlock(url).read_lock("res", HOUR)),
    "reentrant": nested,
    "redis-py": lambda url: block(redis_lock.Lock(redis.from_url(url), "res", 100)),
    "python-redis-lock": lambda url: block(python_redis_lock.Lock(redis.from_url(url), "res", 100)),
    "pottery": lambda url: block(pottery.Redlock(key="res", masters={redis.from_url(url)})),
    "glasslion": lambda url: block(redlock.RedLock("res", [url])),
    "glasslion-reentrant": lambda url: block(redlock.ReentrantRedLock("res", [url])),
    "redlock-py": managed,
}


@pytest.mark.parametrize("kind", GENERATORS)
def test_a_generator_in_a_garbage_cycle_reconnects_and_releases_its_lock(
    kind, masters, monkeypatch
):
    master, look_up = masters[0], socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *a, **k: look_up("127.0.0.1", *a, **k))
    cycle = [GENERATORS[kind](f"redis://server.test:{master.port}")]
    cycle.append(cycle)
    next(cycle[0])
    assert master.command("KEYS", "*res")
    master.command("CLIENT", "KILL", "TYPE", "normal")
    # After 5 ms of idleness the client checks its socket before it sends. Sleep for longer, so that
    # the release notices the killed connection and reconnects.
    time.sleep(0.02)
    del cycle
    gc.collect()
    eventually(lambda: not master.command("EXISTS", "res", "other", "lock:res", "redlock:res"))


REUSED_POOL_ID = """
import gc, sys, redis
from redlock_fast.compat.redlock import RedLock

first, second = sys.argv[1:]
server = redis.from_url(second)

class Job:
    def __init__(self):
        self.lock, self.cycle = RedLock("res", [first]), self
        self.lock.locked()

    def __del__(self):
        self.lock.locked()

for _ in range(5):
    Job()
    gc.collect()
    for lock in [RedLock("res", [second]) for _ in range(10)]:
        with lock:
            assert server.exists("res"), "the lock is on the wrong server"
"""


@pytest.mark.extra
@pytest.mark.versions
def test_a_pool_that_a_finalizer_has_used_leaves_no_native_client_to_later_pools(masters):
    """Native clients are cached by the `id` of their pool, which a later pool may get too.

    This runs in a subprocess, because such a client stays connected until its `id` is reused.
    """
    command = [sys.executable, "-c", REUSED_POOL_ID, *masters.urls[:2]]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


LOCK_AT_EXIT = """
import sys, redis
from redlock_fast.compat.redis_lock import Lock

class Service:
    def __init__(self):
        self.lock = Lock(redis.from_url(sys.argv[1]), "res", 100, thread_local=False)
        self.lock.acquire()

    def __del__(self):
        if self.lock.locked():
            self.lock.release()

service = Service()
"""


@pytest.mark.extra
@pytest.mark.versions
def test_a_finalizer_at_exit_can_query_and_release_a_drop_ins_lock(masters):
    command = [sys.executable, "-c", LOCK_AT_EXIT, masters[0].url]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert not masters[0].command("EXISTS", "res")
