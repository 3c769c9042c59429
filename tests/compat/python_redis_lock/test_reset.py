"""The python-redis-lock drop-in's `reset` and `reset_all` end only the locks that they should."""

import time
from itertools import takewhile

import fakeredis
import pytest
import redis
import valkey
from support.dropins import Prefixing, PythonRedisLock, close_client, scene_of
from support.fakes import RESET
from support.helpers import calls_of, eventually, is_renewed

from redlock_fast.compat.python_redis_lock import Lock, NotAcquired, reset_all
from redlock_fast.testing import LocalCluster

pytestmark = pytest.mark.extra

CLIENTS = [redis.Redis, redis.RedisCluster, valkey.Valkey, valkey.ValkeyCluster]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(3) as servers:
        yield servers


@pytest.fixture(params=[False, True], ids=["bytes", "decoded"])
def decodes(request):
    return request.param


@pytest.fixture(params=CLIENTS)
def server(request, decodes, masters, cluster):
    nodes = cluster.nodes if "Cluster" in request.param.__name__ else masters
    client = request.param("127.0.0.1", nodes[0].port, decode_responses=decodes)
    yield client
    close_client(client)
    cluster.nodes.flush_all()


def test_reset_all_spares_free_names_that_are_acquired_after_its_first_delete(server, monkeypatch):
    old, new = ([f"lock:{kind}:{n}" for n in range(20)] for kind in ("old", "new"))
    for key in old:
        server.set(key, "first holder")
    execute, is_taken = server.execute_command, []

    def take_all_once_one_is_free(*words, **options):
        reply = execute(*words, **options)
        if not is_taken and not all(execute("EXISTS", key) for key in old):
            is_taken.extend(key for key in old + new if execute("SET", key, "next holder", "NX"))
        return reply

    monkeypatch.setattr(server, "execute_command", take_all_once_one_is_free)
    reset_all(server)
    assert is_taken
    assert [key for key in old + new if server.exists(key)] == is_taken


def test_reset_all_deletes_locks_with_any_name_or_value_but_no_wait_queue(server, decodes):
    locks = {"lock:ä": "ö", "lock:binary": b"\xfe", "lock:empty": ""}
    if not decodes:
        locks[b"lock:\xff"] = "holder"
    for key, token in locks.items():
        server.set(key, token)
    server.zadd("lock:readers", {"reader": 1})
    server.set("lock:ä:redlock-queue", "waiters")
    reset_all(server)
    assert not any(server.exists(key) for key in [*locks, "lock:readers"])
    assert server.exists("lock:ä:redlock-queue")
    reset_all(server)  # no lock is left


def test_reset_all_scans_with_few_commands_if_keys_is_forbidden(masters):
    masters[0].command("ACL", "SETUSER", "locks", "on", ">secret", "~*", "&*", "+@all", "-keys")
    masters[0].command("EVAL", "for n = 1, 50000 do redis.call('set', n, n) end", 0)
    masters[0].command("SET", "lock:res", "holder")
    with scene_of(PythonRedisLock) as scene:
        reset_all(scene.client(masters[0], username="locks", password="secret"))
    calls = calls_of(masters[0])
    assert (calls["scan"] < 10, calls["rpush"]) == (True, 1)
    assert not masters[0].command("EXISTS", "lock:res")


@pytest.mark.parametrize("kind", [redis.Redis, valkey.Valkey])
def test_reset_all_finds_and_deletes_the_locks_in_one_script(masters, kind):
    with kind(port=masters[0].port) as client, redis.Redis(port=masters[0].port) as admin:
        client.mset({"lock:a": "holder", "lock:b": "holder"})
        with admin.monitor() as monitor:
            reset_all(client)
            client.echo("end")
            seen = list(takewhile(lambda each: each["command"] != "ECHO end", monitor.listen()))
    last_script = takewhile(lambda each: each["client_type"] == "lua", reversed(seen))
    expected = {"KEYS lock:*", "DEL lock:a", "DEL lock:b", "RPUSH lock-signal:a 1"}
    assert expected <= {each["command"] for each in last_script}


def test_reset_all_works_for_a_user_who_is_limited_to_some_lock_names(masters):
    keys = "~lock:shop:*", "~lock-signal:shop:*"
    masters[0].command("ACL", "SETUSER", "locks", "on", ">secret", *keys, "&*", "+@all")
    masters[0].command("MSET", "lock:shop:1", "holder", "lock:shop:2", "holder")
    with redis.Redis("127.0.0.1", masters[0].port, username="locks", password="secret") as client:
        reset_all(client)
    assert masters[0].command("KEYS", "lock:*") == []


def test_reset_all_scans_behind_a_proxy_that_disconnects_at_its_script(masters, make_proxy):
    proxy = make_proxy(masters[0])
    proxy.up.change = lambda data: RESET if b"'KEYS'" in data else data
    with redis.from_url(proxy.url) as client:
        client.set("lock:res", "holder")
        reset_all(client)
    assert not masters[0].command("EXISTS", "lock:res")


@pytest.mark.parametrize("kind", [redis.Redis, valkey.Valkey])
def test_reset_all_reaches_all_shards_behind_one_address(make_proxy, kind):
    # Like a sharded hosted service, this refuses keys of two slots, and a script sees only some.
    with LocalCluster(1) as servers:
        proxy = make_proxy(servers.nodes[0])
        proxy.up.change = lambda data: data.replace(b"'KEYS', 'lock:*'", b"'KEYS', 'lock:a'")
        with kind.from_url(proxy.url) as client:
            for name in "abc":
                client.set(f"lock:{name}", "holder")
            reset_all(client)
            assert client.keys("lock:*") == []


def test_reset_all_works_with_a_subclass_that_has_a_single_connection(masters):
    class Own(Prefixing, redis.Redis):
        def register_script(self, script):
            return super().register_script("-- shop\n" + script)

        def get(self, name):
            return int(super().get(name))

        def scan_iter(self, match=None):
            return [key.removeprefix(b"shop:") for key in super().scan_iter(f"shop:{match}")]

    masters[0].command("SET", "shop:lock:res", "holder")
    client = Own("127.0.0.1", masters[0].port, single_connection_client=True, max_connections=1)
    reset_all(client)
    close_client(client)
    assert not masters[0].command("EXISTS", "shop:lock:res")


def test_reset_all_works_on_fakeredis(decodes):
    with fakeredis.FakeRedis(decode_responses=decodes) as client:
        client.set("lock:res", "holder")
        reset_all(client)
        assert not client.exists("lock:res")


class Brief(Lock):
    default_timeout = 1


@pytest.mark.parametrize("options", [{}, {"id": "chosen"}, {"expire": 1, "auto_renewal": True}])
def test_a_holder_that_resets_its_lock_is_not_told_of_a_loss(masters, caplog, options):
    with scene_of(PythonRedisLock) as scene:
        lock = Brief(scene.client(masters[0]), "res", **options)
        assert lock.acquire()
        lock.reset()
        assert lock.acquire()
        eventually(is_renewed(masters[0], "lock:res", 1000))
        lock.reset()
        time.sleep(1.2)
        assert caplog.messages == []
        with pytest.raises(NotAcquired):
            lock.release()


def test_a_lock_is_still_renewed_after_its_reset_has_failed(masters):
    masters[0].command("ACL", "SETUSER", "locks", "on", ">secret", "~*", "&*", "+@all", "-del")
    with scene_of(PythonRedisLock) as scene:
        client = scene.client(masters[0], username="locks", password="secret")
        with Brief(client, "res", signal_expire=0) as lock:
            with pytest.raises(redis.ResponseError):
                lock.reset()
            eventually(is_renewed(masters[0], "lock:res", 1000))
            masters[0].command("ACL", "SETUSER", "locks", "+del")


@pytest.mark.parametrize("attribute", ["_name", "_client"])
def test_a_lock_is_still_renewed_after_its_object_has_reset_another(masters, attribute):
    with scene_of(PythonRedisLock) as scene, Brief(scene.client(masters[0]), "res") as lock:
        other = {"_name": "lock:other", "_client": scene.client(masters[1])}
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(lock, attribute, other[attribute])
            lock.reset()
        eventually(is_renewed(masters[0], "lock:res", 1000))
