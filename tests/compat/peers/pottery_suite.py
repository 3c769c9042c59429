"""What pottery's tests of its locks need to run: see run.py. A plugin of pytest, too.

The source distribution has them without their conftest: fixtures for clients, and an event loop for
the tests that are coroutines.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Iterator
from typing import Any

import pytest

_MOCKED = "patches redis-py's Script class while a lock is held on the fast path"
_THREADS = "tests/test_redlock.py::TestRedlock::"
_TASKS = "tests/test_aioredlock.py::"
LEFT_OUT = {
    _THREADS + "test_locked_rediserror": _MOCKED,
    _THREADS + "test_locked_quorumisimpossible": _MOCKED,
    _THREADS + "test_extend_rediserror": _MOCKED,
    _THREADS + "test_extend_quorumisimpossible": _MOCKED,
    _THREADS + "test_release_rediserror": _MOCKED,
    _THREADS + "test_release_quorumisimpossible": _MOCKED,
    _TASKS + "test_locked_rediserror": _MOCKED,
    _TASKS + "test_extend_rediserror": _MOCKED,
    _TASKS + "test_release_rediserror": _MOCKED,
    _THREADS + "test_acquire_fails_within_auto_release_time": "calls a private method",
}


@pytest.fixture
def redis() -> Iterator[Any]:
    """A client of an empty database."""
    # (Not at the top: `run` replaces modules of redis-py for other suites before it is imported.)
    from redis import ConnectionPool, Redis

    # A test compares the client's text with that of older ones, which said nothing more.
    pool = ConnectionPool(host="localhost", port=6379, db=9, protocol=2)
    del pool.connection_kwargs["protocol"]
    client = Redis(connection_pool=pool)
    client.flushdb()
    yield client
    client.flushdb()
    client.close()


@pytest.fixture
def aioredis(redis: Any) -> Any:
    """The same for asyncio."""
    from redis.asyncio import Redis as AIORedis

    return AIORedis.from_url("redis://localhost:6379/9")


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: Any) -> bool | None:
    """Run coroutine functions on a loop of their own."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = inspect.signature(pyfuncitem.obj).parameters
    asyncio.run(pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in names}))
    return True
