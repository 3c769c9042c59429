"""A process warns at exit of locks that expire with a drop-in, but would stay with the original."""

import pytest
from support.helpers import run_script

pytestmark = pytest.mark.extra

HEAD = """
import asyncio, atexit, logging, os, sys
from multiprocessing import get_context
import redis, redis.asyncio
from redlock_fast.compat import aioredlock, python_redis_lock, redis_lock_asyncio
from redlock_fast.compat.redis_lock import Lock
url = sys.argv[1]
client = redis.from_url(url)
"""
IN_WORKER = HEAD + "Lock(client, 'a').acquire()"
CLOSED = "with open(os.devnull, 'w') as file: logging.basicConfig(stream=file)\n"
WARNS = [
    CLOSED + "logging.getLogger('redlock_fast').propagate = False; Lock(client, 'a').acquire()",
    "for name in 'ab': Lock(client, name).acquire()",
    "Lock(client, 'a').acquire(token='chosen')",
    "python_redis_lock.Lock(client, 'a').acquire()",
    "asyncio.run(redis_lock_asyncio.Lock(redis.asyncio.from_url(url), 'a').acquire())",
    "get_context('fork').Process(target=Lock(client, 'a').acquire).start()",
    f"get_context('spawn').Process(target=exec, args=({IN_WORKER!r}, {{}})).start()",
]
IS_SILENT = [
    CLOSED + "Lock(client, 'a').acquire()",
    "lock = Lock(client, 'a', 60); lock.acquire()",
    "lock = Lock(client, 'a').__enter__()",
    "lock = Lock(client, 'a'); lock.acquire(); atexit.register(lock.release)",
    "lock = Lock(client, 'a'); lock.acquire()\nif os.fork(): os.wait(); lock.release()",
    "Lock.default_timeout = None; Lock(client, 'a').acquire()",
    "lock = python_redis_lock.Lock(client, 'a'); lock.acquire(); lock.reset()",
    "lock = python_redis_lock.Lock(client, 'a', 60, auto_renewal=True); lock.acquire()",
    "asyncio.run(aioredlock.Aioredlock([url]).lock('a'))",  # the original's lock expires too
]


def log_of(code, masters):
    done = run_script(HEAD + code, masters.urls[0])
    assert done.returncode == 0, done.stderr
    return done.stderr.splitlines()


@pytest.mark.parametrize("code", WARNS)
def test_an_exit_with_locks_without_a_timeout_logs_one_warning(masters, code):
    [warning] = log_of(code, masters)
    assert "a'" in warning
    assert "default_timeout = None" in warning


@pytest.mark.parametrize("code", IS_SILENT)
def test_other_exits_log_nothing(masters, code):
    assert log_of(code, masters) == []
