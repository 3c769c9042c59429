"""A python-redis-lock waiter with an `id` waits on the signal list, and polls where it cannot."""

import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import redis
import redis_lock
import valkey
from support.fakes import RESET
from support.helpers import SLACK_MS, calls_of, eventually, refresh_stats

from redlock_fast.compat import path_of
from redlock_fast.compat.python_redis_lock import Lock
from redlock_fast.testing import LocalCluster

pytestmark = pytest.mark.extra

KEY, SIGNAL = "lock:res", "lock-signal:res"


@pytest.fixture
def master(make_local_masters):
    return make_local_masters(1)[0]


def blocked(master):
    return int(master.command("INFO", "clients").partition(b"blocked_clients:")[2].split()[0])


@contextmanager
def waiting(master, client, count=1, **options):
    """Keep the lock taken during the block, while `count` threads wait. Then each must get it."""

    def take(i):
        with Lock(client, "res", 60, id=f"worker {i}", strict=False, **options) as lock:
            return path_of(lock).fast

    master.command("SET", KEY, "another")
    refresh_stats([master])
    with ThreadPoolExecutor(count) as pool:
        calls = [pool.submit(take, i) for i in range(count)]
        try:
            yield
        finally:
            master.command("DEL", KEY)
        assert all(call.result() for call in calls)


def await_attempts(master, count):
    eventually(lambda: calls_of(master).get("set", 0) >= count)


@pytest.mark.timing
@pytest.mark.parametrize("library", [redis, valkey])
@pytest.mark.parametrize("holder", [redis_lock.Lock, Lock])
def test_a_waiter_blocks_on_the_list_and_follows_a_release(master, library, holder):
    client, other = library.from_url(master.url), redis.from_url(master.url)
    with client, other, ThreadPoolExecutor(1) as pool:
        waiter = Lock(client, "res", 60, id="waiter", strict=False)
        with holder(other, "res", 60, id="holder"):
            call = pool.submit(waiter.acquire, timeout=30)
            eventually(lambda: blocked(master))
        assert call.result()
        assert master.command("GET", KEY) == b"waiter"
        waiter.release()


@pytest.mark.timing
def test_a_signal_causes_an_attempt_and_grants_nothing(master):
    with redis.Redis(port=master.port) as client, waiting(master, client):
        master.command("RPUSH", SIGNAL, *range(20))
        eventually(lambda: not master.command("EXISTS", SIGNAL))
        await_attempts(master, 21)
        assert master.command("GET", KEY) == b"another"


@pytest.mark.timing
@pytest.mark.parametrize(("size", "most"), [(2, 0), (99, 0), (100, 10)])
def test_waiters_block_no_connection_of_a_small_pool_and_ten_of_a_large_one(master, size, most):
    pool = redis.BlockingConnectionPool(port=master.port, max_connections=size)
    with redis.Redis.from_pool(pool) as client, waiting(master, client, 12):
        seen = set()
        eventually(lambda: seen.add(blocked(master)) or calls_of(master).get("set", 0) > 60)
        eventually(lambda: blocked(master) == most)
        assert max(seen) <= most


@pytest.mark.timing
def test_a_client_with_a_single_connection_keeps_it_free(master):
    with redis.Redis(port=master.port, single_connection_client=True) as client:
        own = client.client_id()
        with waiting(master, client):
            eventually(lambda: calls_of(master).get("blpop", 0) > 1)
            assert b"cmd=blpop" not in master.command("CLIENT", "LIST", "ID", own)


@pytest.mark.timing
def test_a_socket_timeout_below_the_pause_breaks_no_connection(master):
    with redis.from_url(master.url, socket_timeout=0.08) as client, waiting(master, client):
        eventually(lambda: calls_of(master).get("blpop", 0) > 5)


@pytest.mark.timing
@pytest.mark.parametrize("timeout", [0.05, 0.35, 0.75])
@pytest.mark.parametrize("hz", [1, 10])
def test_a_wait_ends_with_its_timeout(make_local_masters, hz, timeout):
    master = make_local_masters(1, args=["--hz", str(hz)])[0]
    master.command("SET", KEY, "another")
    with redis.Redis(port=master.port) as client:
        began = time.monotonic()
        assert not Lock(client, "res", 60, id="waiter").acquire(timeout=timeout)
        assert timeout - 0.1 < time.monotonic() - began < timeout + SLACK_MS / 1000


def test_an_acl_without_blpop_is_asked_once(master):
    master.command("ACL", "SETUSER", "locks", "reset", "on", ">word", "~*", "&*", "+@all", "-blpop")
    master.command("ACL", "LOG", "RESET")
    with redis.Redis(port=master.port, username="locks", password="word") as client:
        with waiting(master, client):
            await_attempts(master, 4)
        assert [each["count"] for each in client.acl_log()] == [1]


def test_a_proxy_that_closes_at_blpop_is_asked_once(master, make_proxy):
    proxy, asked = make_proxy(master), []
    proxy.up.change = lambda data: (asked.append(data) or RESET) if b"BLPOP" in data else data
    with redis.Redis(port=proxy.port) as client, waiting(master, client):
        await_attempts(master, 4)
    assert len(asked) == 1


@pytest.mark.timing
def test_a_connection_that_breaks_during_the_wait_fails_no_call(master, make_proxy):
    proxy = make_proxy(master)
    proxy.down.change = lambda data: RESET if b"lock-signal:" in data else data
    with redis.from_url(proxy.url) as client, waiting(master, client):
        master.command("RPUSH", SIGNAL, 1)
        await_attempts(master, 4)


@pytest.mark.timing  # the pool must close during a BLPOP, and not during a SET
@pytest.mark.parametrize("library", [redis, valkey])
def test_another_thread_may_close_the_pool_during_the_wait(master, library):
    with library.from_url(master.url) as client, waiting(master, client):
        eventually(lambda: blocked(master))
        client.close()
        await_attempts(master, 4)


def test_a_waiter_that_sends_no_signals_waits_for_none(master):
    with redis.Redis(port=master.port) as client, waiting(master, client, signal_expire=0):
        await_attempts(master, 3)
    assert "blpop" not in calls_of(master)


def test_a_waiter_polls_in_a_cluster():
    with LocalCluster(1) as servers:
        node = servers.nodes[0]
        with redis.RedisCluster("127.0.0.1", node.port) as client, waiting(node, client):
            await_attempts(node, 3)


@pytest.mark.timing
@pytest.mark.parametrize("library", [redis, valkey])
@pytest.mark.parametrize("kind", [TimeoutError, InterruptedError, KeyboardInterrupt, RuntimeError])
def test_a_signal_handlers_exception_ends_the_wait_and_leaves_no_reply_for_the_next_command(
    master, make_proxy, library, kind
):
    def interrupt(*_):
        raise kind

    def hold_back(data):
        if b"BLPOP" in data:
            signal.setitimer(signal.ITIMER_REAL, 0.02)
            proxy.down.delay_ms = 400  # so that the handler runs before the reply arrives
        return data

    master.command("SET", KEY, "another")
    proxy = make_proxy(master)
    proxy.up.change = hold_back
    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        with library.from_url(proxy.url) as client:
            with pytest.raises(kind):
                Lock(client, "res", 60, id="waiter", strict=False).acquire(timeout=20)
            proxy.heal()
            assert client.get(KEY) == b"another"
    finally:
        signal.signal(signal.SIGALRM, before)
