"""After `SENTINEL FAILOVER`, a drop-in uses the same server as its program's own client."""

import sys
import time
from contextlib import ExitStack, contextmanager, suppress

import pytest
import redis
import redis.asyncio
from redis.exceptions import LockNotOwnedError
from support.dropins import close_client
from support.facades import Tasks, Threads
from support.helpers import eventually

from redlock_fast.compat import path_of, pottery, python_redis_lock, redis_lock, redis_lock_asyncio
from redlock_fast.compat.aioredlock import Aioredlock
from redlock_fast.compat.redlock import RedLock
from redlock_fast.compat.redlock_py import Redlock
from redlock_fast.testing import LocalSentinel

pytestmark = pytest.mark.extra
LOOKUPS_S = 1.3  # a client in use asks a Sentinel each second


@pytest.fixture
def group():
    with LocalSentinel(sentinels=1) as group:
        group.old = group.primary
        (group.new,) = [node for node in group.nodes if node is not group.old]
        yield group


def switch(group):
    """Promote the replica by hand, so that the old primary stays one, and keeps its connections."""
    eventually(lambda: sorted(group.old.keys()) == sorted(group.new.keys()))
    group.new.command("REPLICAOF", "NO", "ONE")
    sentinel = group.sentinels[0]
    sentinel.command("SENTINEL", "REMOVE", group.service)
    sentinel.command("SENTINEL", "MONITOR", group.service, "127.0.0.1", group.new.port, 1)


@contextmanager
def connected(group, api, **keywords):
    library = redis if isinstance(api, Threads) else redis.asyncio
    manager = library.Sentinel([("127.0.0.1", group.sentinels[0].port)])
    client = manager.master_for(group.service, **keywords)
    api.call(client.ping)
    yield client
    for each in client, *manager.sentinels:
        api.call(close_client, each)


ACQUIRE = {
    "redis-py": lambda client, name: redis_lock.Lock(client, name, 60).acquire(blocking=False),
    "asyncio": lambda client, name: redis_lock_asyncio.Lock(client, name, 60).acquire(False),
    "python-redis-lock": lambda client, name: python_redis_lock.Lock(client, name, 60).acquire(),
    "pottery": lambda client, name: pottery.Redlock(key=name, masters={client}).acquire(),
    "redlock-py": lambda client, name: Redlock([client]).lock(name, 60_000),
    "glasslion": lambda client, name: RedLock(name, [client]).acquire(),
}


def server_of(group, api, acquire, client):
    """Take a new lock, and return the server that has granted it."""
    name = f"probe{time.time_ns()}"
    assert api.call(acquire, client, name)
    return group.old if group.old.command("KEYS", f"*{name}") else group.new


def test_a_busy_drop_in_stays_with_its_pool_and_its_next_lock_follows_that_pool(group):
    with Threads() as threads, Tasks() as tasks, ExitStack() as stack:
        users = []
        for name, acquire in ACQUIRE.items():
            api = tasks if name == "asyncio" else threads
            users.append((api, acquire, stack.enter_context(connected(group, api))))
            assert server_of(group, *users[-1]) is group.old
        switch(group)
        end = time.monotonic() + 3 * LOOKUPS_S  # a single Sentinel's news must last for 2 s
        while time.monotonic() < end:
            assert [server_of(group, *user) for user in users] == [group.old] * len(users)
            time.sleep(0.1)
        for api, acquire, client in users:
            api.call(client.connection_pool.get_master_address)  # as when it opens a connection
            assert server_of(group, api, acquire, client) is group.new


def with_default_timeout(client, name):
    lock = redis_lock.Lock(client, name)
    lock.default_timeout = 60
    return lock


def with_auto_renewal(client, name):
    return python_redis_lock.Lock(client, name, 60, auto_renewal=True)


@pytest.mark.parametrize("make", [with_default_timeout, with_auto_renewal])
def test_a_renewed_lock_follows_the_sentinels_and_the_clients_other_locks_do_not(group, make):
    def is_renewed_on(server):
        # The lock that is held while its fast client moves is lost, as the new primary lacks it.
        with suppress(LockNotOwnedError, python_redis_lock.NotAcquired), make(client, "renewed"):
            has_key = server.command("KEYS", "*renewed")
        assert server_of(group, api, ACQUIRE["redis-py"], client) is group.old
        return has_key

    with Threads() as api, connected(group, api) as client:
        assert is_renewed_on(group.old)
        switch(group)
        eventually(lambda: is_renewed_on(group.new), 15)


def test_aioredlock_follows_the_sentinels_because_it_renews_its_locks(group):
    async def is_granted_by(server):
        return server.command("EXISTS", (await manager.lock(f"probe{time.time_ns()}")).resource)

    with Tasks() as api, connected(group, api) as client:
        manager = Aioredlock([client])
        assert api.call(is_granted_by, group.old)
        switch(group)
        eventually(lambda: api.call(is_granted_by, group.new), 15)
        api.call(manager.destroy)


def has_moved(pool, server):
    with suppress(redis.sentinel.MasterNotFoundError):  # until the Sentinel ends the failover
        return pool.get_master_address()[1] == server.port
    return False


def test_a_release_reports_a_loss_although_the_fast_clients_second_delete_finds_no_key(group):
    with Threads() as api, connected(group, api) as client:
        lock = python_redis_lock.Lock(client, "res")
        assert lock.acquire()
        assert lock.id  # so the program's own client deletes the key first
        group.failover("pause")
        eventually(lambda: has_moved(client.connection_pool, group.new), 15)
        client.set("lock:res", "a rival")
        with pytest.raises(python_redis_lock.NotAcquired):
            lock.release()
        assert group.new.command("GET", "lock:res") == b"a rival"


class Host(str):
    __slots__ = ()

    def __eq__(self, other):
        raise AssertionError("this ran under the client's lock")

    __hash__ = str.__hash__


class WithProperty(redis.asyncio.sentinel.SentinelConnectionPool):
    @property
    def master_address(self):
        assert sys._getframe(1).f_globals["__name__"].startswith("redis.")
        return self.address

    @master_address.setter
    def master_address(self, address):
        self.address = address


class WithProxy(redis.asyncio.sentinel.SentinelConnectionPool):
    proxy = "socks5://localhost"


@pytest.mark.parametrize("pool", [WithProperty, WithProxy])
def test_a_subclass_of_the_pool_causes_no_error_and_none_of_its_code_is_run(group, pool):
    with Tasks() as api, connected(group, api, connection_pool_class=pool) as client:
        assert path_of(redis_lock_asyncio.Lock(client, "res", 60)).fast
        assert server_of(group, api, ACQUIRE["asyncio"], client) is group.old
        vars(client.connection_pool)["master_address"] = Host("127.0.0.1"), group.old.port
        assert server_of(group, api, ACQUIRE["asyncio"], client) is group.old
