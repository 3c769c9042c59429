"""A lock without a timeout has a key without a ttl, and leaves none where its original does not."""

import asyncio
import gc
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import pytest
import redis
import redis.asyncio
from support.dropins import SINGLE, PythonRedisLock, close_client, scene_of
from support.fakes import RESET
from support.helpers import calls_of, eventually, run_script

from redlock_fast import compat
from redlock_fast.compat import python_redis_lock, redis_lock, redis_lock_asyncio
from redlock_fast.testing import LocalSentinel

NO_TTL, NO_KEY = -1, -2


class Traced:
    """A mixin that keeps a drop-in off the fast path, as a tracer does."""

    def execute_command(self, *words, **options):
        return super().execute_command(*words, **options)


def is_served(call):
    try:
        call()
    except redis.ConnectionError:
        return False
    return True


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


@pytest.fixture(params=SINGLE)
def scene(request, server):
    with scene_of(request.param) as scene:
        yield scene


@pytest.fixture(params=[(), (Traced,)], ids=["fast", "direct"])
def mixins(request):
    return request.param


@pytest.fixture
def signalling(server):
    with scene_of(PythonRedisLock) as scene:
        yield scene


@pytest.mark.parametrize("seconds", [None, 0])
@pytest.mark.parametrize("is_chosen", [False, True])
def test_the_key_has_no_ttl_on_the_fast_path(scene, server, seconds, is_chosen):
    subject = scene.subject(scene.client(server), seconds=seconds)
    assert subject.acquire_as() if is_chosen else subject.acquire()
    assert compat.path_of(subject.lock).fast
    assert server.command("PTTL", subject.key) == NO_TTL
    subject.release()
    assert server.command("PTTL", subject.key) == NO_KEY


@pytest.mark.sampled
@pytest.mark.parametrize(("module", "key"), [("redis_lock", "a"), ("python_redis_lock", "lock:a")])
def test_the_key_outlasts_its_process_without_a_warning(server, module, key):
    code = f"import redis, sys; from redlock_fast.compat.{module} import Lock\n"
    done = run_script(code + "Lock(redis.from_url(sys.argv[1]), 'a').acquire()", server.url)
    assert (done.returncode, done.stderr) == (0, "")
    assert server.command("PTTL", key) == NO_TTL


def test_an_unconfirmed_release_raises_and_can_be_repeated(scene, server, make_proxy):
    proxy = make_proxy(server)
    subject = scene.subject(scene.client(proxy), seconds=None)
    assert subject.acquire()
    proxy.refusing = True
    proxy.reset()
    with pytest.raises(redis.ConnectionError):
        subject.release()
    proxy.heal()
    eventually(lambda: is_served(subject.release))
    assert server.command("PTTL", subject.key) == NO_KEY
    assert not subject.locked()  # which also awaits python-redis-lock's signal


@pytest.mark.parametrize("setting", [("maxclients", 1), ("requirepass", "new")])
def test_a_release_uses_the_programs_connection_if_the_server_refuses_new_ones(
    scene, server, setting
):
    client = scene.client(server)
    subject = scene.subject(client, seconds=None)
    assert subject.acquire()
    before = scene.call(client.config_get, setting[0])[setting[0]]
    scene.call(client.config_set, *setting)
    try:
        scene.call(client.client_kill_filter, _type="normal")  # all but the program's connection
        subject.release()
        assert scene.call(client.pttl, subject.key) == NO_KEY
    finally:
        scene.call(client.config_set, setting[0], before)
    eventually(lambda: is_served(subject.locked))  # which first sends python-redis-lock's signal


@pytest.mark.sampled
@pytest.mark.parametrize("denied", ["-client|kill", "-info", "+ping"])
def test_a_set_that_a_proxy_delays_leaves_no_key(server, make_proxy, denied):
    server.command("ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all", denied)
    proxy, delay_s = make_proxy(server), 1.3  # long enough for a spare connection

    def delay_one_set(data):
        is_first = b"\nSET\r" in data and not delayed
        proxy.up.delay_ms = delay_s * 1000 * is_first
        delayed.extend([time.monotonic()] * is_first)
        return data

    with redis.Redis.from_url(proxy.url, username="app", password="secret") as client:
        with redis_lock.Lock(client, "warm"):
            delayed, proxy.up.change = [], delay_one_set
        with redis_lock.Lock(client, "res", blocking_timeout=5):
            assert server.command("PTTL", "res") == NO_TTL
        time.sleep(max(delayed[0] + delay_s + 0.2 - time.monotonic(), 0))
    assert server.command("PTTL", "res") == NO_KEY


def test_a_release_on_a_second_loop_frees_the_lock(server):
    lock = redis_lock_asyncio.Lock(redis.asyncio.Redis.from_url(server.url), "res")

    async def call(method):
        await method()
        await close_client(lock.redis)

    with asyncio.Runner() as first:
        first.run(call(lock.acquire))
        asyncio.run(call(lock.release))
    assert server.command("PTTL", "res") == NO_KEY


def test_a_release_in_a_finalizer_that_interrupts_another_call_frees_the_lock(server):
    def pages(name):
        with redis_lock.Lock(client, name, thread_local=False):
            yield

    threshold = gc.get_threshold()
    with redis.Redis.from_url(server.url) as client, ExitStack() as stack:
        stack.callback(gc.enable)
        stack.callback(gc.set_threshold, *threshold)
        for allocations in range(1, 200):
            gc.disable()
            garbage = [pages(f"export:{allocations}")]
            next(garbage[0])
            garbage.append(garbage)
            del garbage
            server.command("CLIENT", "KILL", "TYPE", "normal")
            gc.set_threshold(gc.get_count()[0] + allocations)
            gc.enable()
            with redis_lock.Lock(client, "other"):
                pass
            gc.collect(0)
        gc.collect()
    assert server.command("KEYS", "export:*") == []


@pytest.mark.extra
def test_a_release_follows_its_client_to_a_new_primary(step_log):
    with LocalSentinel(sentinels=1) as group:
        sentinel = redis.Sentinel([("127.0.0.1", group.sentinels[0].port)])
        client = sentinel.master_for(group.service)
        generated, chosen = redis_lock.Lock(client, "a"), redis_lock.Lock(client, "b")
        known = python_redis_lock.Lock(client, "c")
        assert generated.acquire()
        assert chosen.acquire(token="chosen")
        assert known.acquire()
        assert known.id
        keys = "a", "b", "lock:c"
        eventually(lambda: all(node.command("EXISTS", *keys) == 3 for node in group.nodes))
        old, new = group.nodes if group.nodes[0] is group.primary else reversed(group.nodes)
        # Switch by hand, so that the old primary stays one, and keeps its connections.
        new.command("REPLICAOF", "NO", "ONE")
        group.sentinels[0].command("SENTINEL", "REMOVE", group.service)
        group.sentinels[0].command("SENTINEL", "MONITOR", group.service, "127.0.0.1", new.port, 1)
        time.sleep(0.2)
        for connection in client.connection_pool._available_connections:
            connection.disconnect()
        for lock in generated, chosen, known:
            lock.release()
        assert new.command("EXISTS", *keys) == 0
        assert not old.command("EXISTS", "a")
        steps = step_log.finish()
        assert "RELEASE 'a' ends: yes" in steps
        assert "the release of 'a' by the application's own client has deleted the key" in steps
        for each in client, *sentinel.sentinels:
            close_client(each)


@pytest.mark.extra
def test_a_release_follows_the_fast_client_to_a_new_primary_that_its_own_has_not_found():
    with LocalSentinel(sentinels=1) as group:
        sentinel = redis.Sentinel([("127.0.0.1", group.sentinels[0].port)])
        client = sentinel.master_for(group.service)
        old, new = group.nodes if group.nodes[0] is group.primary else reversed(group.nodes)

        def locks_on_new_primary():
            name = f"probe:{time.time_ns()}"
            assert redis_lock.Lock(client, name, 60).acquire()
            return new.command("EXISTS", name)

        assert client.set("old", 1)
        with redis_lock.Lock(client, "first", 10):
            new.command("REPLICAOF", "NO", "ONE")
        (fast_connection,) = [each["id"] for each in client.client_list() if "eval" in each["cmd"]]
        group.sentinels[0].command("SENTINEL", "REMOVE", group.service)
        group.sentinels[0].command("SENTINEL", "MONITOR", group.service, "127.0.0.1", new.port, 1)
        old.command("CLIENT", "KILL", "ID", fast_connection)
        eventually(locks_on_new_primary, 15)
        passed, known = redis_lock.Lock(client, "a"), python_redis_lock.Lock(client, "b")
        assert passed.acquire()
        assert known.acquire()
        assert known.id
        time.sleep(0.2)
        assert client.info()["tcp_port"] == old.port
        assert new.command("EXISTS", "a", "lock:b") == 2
        redis_lock.Lock(client, "a").do_release(passed.local.token)
        known.release()
        assert new.command("EXISTS", "a", "lock:b") == 0
        with pytest.raises(redis.exceptions.LockNotOwnedError):
            redis_lock.Lock(client, "a").do_release(passed.local.token)
        for each in client, *sentinel.sentinels:
            close_client(each)


# -- shared lock objects ---------------------------------------------------------------------------


def test_any_thread_releases_the_lock_that_another_has_acquired_again(signalling, server, mixins):
    subject = signalling.subject(signalling.client(server, *mixins), seconds=None)
    assert subject.acquire()
    server.command("DEL", subject.key)
    with ThreadPoolExecutor(1) as watchdog:
        assert watchdog.submit(subject.acquire).result()
        subject.release()
    assert server.command("PTTL", subject.key) == NO_KEY


@pytest.mark.parametrize("helper", ["ended", "cancelled", "owned", "locked", "rival"])
def test_a_task_releases_the_lock_that_a_helper_has_acquired_again(server, mixins, helper):
    async def acquire_again(lock, acquired):
        if helper in ("owned", "locked"):
            assert not await getattr(lock, helper)()
        await lock.acquire()
        acquired.set()
        if helper != "ended":
            await asyncio.Event().wait()

    async def main():
        async with type("Mine", (*mixins, redis.asyncio.Redis), {}).from_url(server.url) as client:
            lock, acquired = redis_lock_asyncio.Lock(client, "res"), asyncio.Event()
            await lock.acquire()
            server.command("DEL", "res")
            task = asyncio.create_task(acquire_again(lock, acquired))
            await acquired.wait()
            if helper == "cancelled":
                task.cancel()
            with suppress(redis.exceptions.LockNotOwnedError):
                await lock.release()

    asyncio.run(main())
    assert server.command("PTTL", "res") == (NO_TTL if helper == "rival" else NO_KEY)


# -- python-redis-lock's id ------------------------------------------------------------------------


@pytest.mark.parametrize("expire", [None, 100])
def test_an_id_that_was_read_is_kept_for_later_locks_without_a_ttl(
    signalling, server, mixins, expire
):
    client = signalling.client(server, *mixins)
    lock = python_redis_lock.Lock(client, "res", expire)
    with lock:
        known = lock.id
    with lock:
        assert (lock.get_owner_id() == known) == (expire is None)
    assert server.command("PTTL", "lock:res") == NO_KEY


def test_the_delete_of_an_id_that_was_read_is_not_repeated_later(signalling, server, make_proxy):
    proxy = make_proxy(server)
    lock = python_redis_lock.Lock(signalling.client(proxy), "res")
    assert lock.acquire()
    heir = python_redis_lock.Lock(signalling.client(server), "res", id=lock.id)
    proxy.refusing = True
    proxy.reset()
    with pytest.raises(redis.ConnectionError):
        lock.release()
    heir.release()
    with heir:
        proxy.heal()
        eventually(lambda: is_served(lock.locked))
        assert server.command("PTTL", "lock:res") == NO_TTL


def test_a_lock_with_the_id_of_a_failed_release_is_deleted(signalling, server, make_proxy):
    proxy = make_proxy(server)
    lock = python_redis_lock.Lock(signalling.client(proxy), "res")
    assert lock.acquire()
    proxy.refusing = True
    proxy.reset()
    with pytest.raises(redis.ConnectionError):
        lock.release()
    known = lock.id
    proxy.heal()
    eventually(lambda: server.command("PTTL", "lock:res") == NO_KEY)
    with lock:
        assert lock.get_owner_id() == known
    assert not lock.locked()


def test_a_release_deletes_the_key_of_a_direct_acquire_that_got_no_reply(
    signalling, server, make_proxy
):
    proxy = make_proxy(server)
    client = signalling.client(proxy, Traced)
    lock = python_redis_lock.Lock(client, "res")
    client.ping()
    proxy.down.change = lambda data: RESET
    with pytest.raises(redis.ConnectionError):
        lock.acquire()
    proxy.heal()
    assert calls_of(server)["set"] == 1
    lock.release()
    assert server.command("PTTL", "lock:res") == NO_KEY


@pytest.mark.parametrize("is_chosen", [False, True])
def test_a_release_does_not_wait_for_a_new_connection_if_the_programs_is_open(
    scene, server, make_proxy, is_chosen
):
    proxy = make_proxy(server)
    client = scene.client(proxy)
    subject = scene.subject(client, seconds=None)
    assert subject.acquire_as() if is_chosen else subject.acquire()
    scene.call(client.client_kill_filter, _type="normal")  # as the server's idle timeout does
    time.sleep(0.11)  # a younger lock is released without a look at the connection
    with socket.create_server(("127.0.0.1", 0)) as silent:
        proxy.master = SimpleNamespace(port=silent.getsockname()[1])
        subject.release()
        assert server.command("PTTL", subject.key) == NO_KEY
        proxy.master = server
    proxy.reset()
    eventually(lambda: is_served(subject.locked))  # which first sends what is still queued


@pytest.mark.parametrize("how", ["disconnect", "assign"])
def test_a_release_follows_a_program_that_moves_to_a_copy_of_the_server(
    make_local_masters, make_proxy, how
):
    old, new = make_local_masters(2)
    proxy = make_proxy(old)
    with redis.from_url(proxy.url) as client, redis.from_url(new.url) as other:
        lock = redis_lock.Lock(client, "a")
        assert lock.acquire()
        new.command("SET", "a", old.command("GET", "a"))
        old.command("ACL", "SETUSER", "default", "-@write")  # it refuses deletes, as a replica does
        proxy.master = new  # only new connections follow, as with a DNS name
        if how == "disconnect":
            client.connection_pool.disconnect()
        else:
            lock.redis = other
        lock.release()
        assert not new.keys()
        old.command("ACL", "SETUSER", "default", "+@all")


def test_an_id_that_is_read_during_a_wait_is_that_of_the_lock(signalling, server, mixins):
    client = signalling.client(server, *mixins)
    lock = python_redis_lock.Lock(client, "a")
    server.command("SET", "lock:a", "another holder")
    before = calls_of(server)["set"]
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(lock.acquire, timeout=10)
        eventually(lambda: calls_of(server)["set"] > before)
        read = lock.id
        server.command("DEL", "lock:a")
        assert waiting.result()
    assert lock.get_owner_id() == read
    python_redis_lock.Lock(client, "a", id=read).release()
    assert not lock.locked()


def test_a_release_through_the_programs_connection_reports_a_lost_lock(scene, server):
    client = scene.client(server)
    subject = scene.subject(client, seconds=None)
    assert subject.acquire()
    scene.call(client.set, subject.key, "another holder")
    scene.call(client.config_set, "maxclients", 1)
    try:
        scene.call(client.client_kill_filter, _type="normal")
        time.sleep(0.11)  # a younger lock is released without a look at the connection
        with pytest.raises(Exception, match="no longer owned"):
            subject.release()
    finally:
        scene.call(client.config_set, "maxclients", 10_000)
    eventually(lambda: is_served(subject.locked))


def test_a_repeated_release_and_its_signal_follow_a_moved_client(make_local_masters):
    old, new = make_local_masters(2)
    with redis.from_url(old.url) as client, redis.from_url(new.url) as other:
        lock = python_redis_lock.Lock(client, "a", signal_expire=60_000)
        assert lock.acquire()
        new.command("SET", "lock:a", old.command("GET", "lock:a"))
        lock._client = other
        new.command("CONFIG", "SET", "min-replicas-to-write", 1)
        with pytest.raises(redis.ResponseError):
            lock.release()
        eventually(lambda: not old.keys())
        new.command("CONFIG", "SET", "min-replicas-to-write", 0)
        lock.release()
        eventually(lambda: new.keys() == [b"lock-signal:a"])
