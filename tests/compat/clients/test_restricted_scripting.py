"""Drop-ins on a server that allows only one of EVAL and EVALSHA, as their originals do."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from ctypes import PyDLL

import pytest
import redis
from support.dropins import SEVERAL, SINGLE, PythonRedisLock, RedisPy, RedisPyAsyncio, scene_of
from support.fakes import RESET, Proxy
from support.helpers import calls_of, keys_of, refresh_stats

from redlock_fast.compat import path_of
from redlock_fast.compat.redis_lock import Lock
from redlock_fast.testing import LocalCluster

USER = {"username": "locks", "password": "word"}
without_eval = pytest.mark.parametrize("refused", ["eval"])


def restrict(master, *rules):
    master.command("ACL", "SETUSER", "locks", "reset", "on", ">word", "~*", "&*", "+@all", *rules)


@pytest.fixture(params=["eval", "evalsha"])
def refused(request):
    return request.param


@pytest.fixture
def master(make_local_masters, refused):
    master = make_local_masters(1)[0]
    restrict(master, f"-{refused}")
    master.command("SCRIPT", "FLUSH")
    return master


def check_locks(subject, master):
    """Use a first lock, one across a flush of the scripts, and one across a reconnect."""
    for event in (["PING"], ["SCRIPT", "FLUSH"], ["CLIENT", "KILL", "TYPE", "normal"]):
        assert subject.acquire()
        master.command(*event)
        if hasattr(subject, "extend"):
            master.command("EXPIRE", subject.key, 50)
            subject.extend()
            assert master.command("TTL", subject.key) > 50
        subject.release()
        assert not master.command("EXISTS", subject.key)
    assert path_of(subject.lock).fast


@pytest.mark.parametrize("kind", SINGLE + SEVERAL)
def test_locks_work_if_the_acl_refuses_one_command(kind, master, monkeypatch):
    # With a `master_timeout`, a call does not repeat a command whose connection broke.
    monkeypatch.setattr("support.dropins.patient", lambda kind, timeout: kind)
    with scene_of(kind) as scene:
        check_locks(scene.subject(scene.client(master, **USER)), master)


def test_locks_work_if_one_command_is_renamed(refused, make_local_masters):
    master = make_local_masters(1, args=["--rename-command", refused, ""])[0]
    with scene_of(RedisPy) as scene:
        check_locks(scene.subject(scene.client(master)), master)


def test_python_redis_lock_signals_at_a_release_and_a_reset(master):
    with scene_of(PythonRedisLock) as scene:
        subject = scene.subject(scene.client(master, **USER))
        subject.lock._signal_expire = 60_000
        for end in (subject.release, subject.reset):
            assert subject.acquire()
            end()
            assert not subject.locked()
            assert master.command("DEL", "lock-signal:res")


@pytest.mark.extra
@pytest.mark.timing
@pytest.mark.parametrize("kind", [RedisPy, RedisPyAsyncio])
def test_first_locks_outlast_long_c_calls_and_a_flush_of_the_scripts(kind, master):
    with scene_of(kind) as scene:
        client = scene.client(master, **USER)
        subjects = [scene.subject(client, seconds=None) for _ in range(2)]
        for name, subject in zip("ab", subjects, strict=True):
            subject.lock.name, subject.lock.default_timeout = name, 0.8
            assert subject.acquire()
        for _ in range(2):
            PyDLL(None).usleep(1_000_000)
            master.command("SCRIPT", "FLUSH")
        time.sleep(1)
        for subject in subjects:
            subject.release()
        assert not master.keys()


def test_concurrent_callers_exclude_each_other_while_scripts_are_flushed(master):
    def job(i):
        with Lock(client, f"res {i % 4}", 100):
            assert client.set(f"inside {i % 4}", 1, nx=True)
            if i % 10 == 0:
                client.script_flush()
            client.delete(f"inside {i % 4}")

    with redis.Redis(port=master.port, **USER) as client, ThreadPoolExecutor(8) as pool:
        list(pool.map(job, range(200)))
        assert not client.keys("res ?")


@without_eval
def test_the_reply_to_script_load_may_be_split_at_every_byte(master, net):
    class Splitting(Proxy):
        async def _put(self, writer, data):
            size = 1 if data.startswith(b"$40\r\n") else len(data)
            for i in range(0, len(data), size):
                writer.write(data[i : i + size])
                await asyncio.sleep(0.001)

    proxy = Splitting(net, master)
    with redis.Redis(port=proxy.port, **USER) as client, Lock(client, "res", 100) as lock:
        proxy.refusing = True  # so that a protocol error cannot be hidden by a reconnect
        assert lock.owned()
    assert not master.keys()


@without_eval
def test_a_refusal_of_script_load_is_raised(master):
    restrict(master, "-eval", "-script")
    client = redis.Redis(port=master.port, **USER)
    with client, pytest.raises(redis.exceptions.NoPermissionError):
        Lock(client, "res", 100).locked()


@pytest.mark.parametrize("renames", [False, True])
def test_a_subclass_that_needs_no_script_keeps_its_connection(make_local_masters, renames):
    class WithoutScripts(Lock):
        def do_release(self, token):
            self.redis.delete(self.name)

    args = ["--rename-command", "eval", "", "--rename-command", "script", ""]
    master = make_local_masters(1, args=args)[0] if renames else make_local_masters(1)[0]
    restrict(master, *([] if renames else ["-eval", "-script"]))
    with redis.Redis(port=master.port, **USER) as client:
        before = client.info()["total_connections_received"]
        for _ in range(10):
            with WithoutScripts(client, "res", 100):
                pass
        assert client.info()["total_connections_received"] == before + 1


@pytest.mark.extra
def test_a_lock_follows_its_slot_in_a_cluster(refused):
    with LocalCluster() as servers:
        for node in servers.nodes:
            restrict(node, f"-{refused}")
        with redis.RedisCluster("127.0.0.1", servers.nodes[0].port, **USER) as client:
            with servers.migrating("res") as target, Lock(client, "res", 100) as lock:
                assert target.keys() == [b"res"]
                assert lock.reacquire()
            assert not any(keys_of(servers.nodes))


def test_an_ordinary_server_is_checked_without_a_round_trip(make_local_masters, make_proxy):
    master = make_local_masters(1)[0]
    proxy, writes = make_proxy(master), []
    proxy.up.change = lambda data: writes.append(data) or data
    with redis.Redis(port=proxy.port) as client, Lock(client, "res", 100):
        assert [data.split()[2] for data in writes] == [b"CLIENT", b"INFO", b"SET"]
    assert not any(b"LOAD" in data for data in writes)


def test_locks_work_behind_a_proxy_that_closes_at_a_script_without_keys(
    make_local_masters, make_proxy
):
    master = make_local_masters(1)[0]
    proxy = make_proxy(master)
    proxy.up.change = lambda data: RESET if b"return 1\r\n$1\r\n0\r\n" in data else data
    with redis.Redis.from_url(proxy.url) as client, Lock(client, "res", 100):
        pass
    assert not master.keys()


@pytest.mark.extra
@pytest.mark.parametrize("kind", [RedisPy, RedisPyAsyncio, PythonRedisLock])
def test_a_first_lock_outlasts_a_pause_of_writes_that_is_longer_than_the_connect_timeout(
    kind, make_local_masters
):
    master = make_local_masters(1)[0]
    if b"redis_version:6." in master.command("INFO", "server"):
        pytest.skip("needs the script flags of Redis 7; see reference/drop-ins.md")
    with scene_of(kind) as scene:
        timeouts = {"socket_connect_timeout": 1, "socket_timeout": 30}
        subject = scene.subject(scene.client(master, **timeouts))
        master.command("CLIENT", "PAUSE", 6000, "WRITE")
        assert subject.acquire()
        assert master.command("EXISTS", subject.key)
        subject.release()


@pytest.mark.parametrize(
    "reply",
    [
        b"-ERR Error compiling script (new function): user_script:1: unexpected symbol near '#'",
        b"-ERR Compilation error: user_script:1: unexpected symbol near '#'",
    ],
)
def test_a_server_without_script_flags_is_not_taken_to_refuse_eval(
    make_local_masters, make_proxy, reply
):
    master = make_local_masters(1)[0]
    master.command("SCRIPT", "FLUSH")
    proxy = make_proxy(master)
    # The replies to EVAL and EVALSHA follow that to CLIENT ID.
    errors = b"\r\n" + reply + b"\r\n-NOSCRIPT No matching script\r\n"
    proxy.down.change = lambda data: data.replace(b"\r\n:1\r\n:1\r\n", errors)
    refresh_stats([master])
    with redis.Redis(port=proxy.port) as client, Lock(client, "res", 100):
        pass
    assert not master.keys()
    assert not [name for name in calls_of(master) if name.startswith("script")]
