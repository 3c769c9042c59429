"""A waiter of the original sleeps until a signal comes, so each release must send one."""

import socket
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import redis
from support.helpers import HOUR, Monitor, calls_of, eventually

from redlock_fast import Redlock
from redlock_fast.compat._shared.fast_path import main_api
from redlock_fast.compat._shared.fast_path.fast import Fast
from redlock_fast.compat.python_redis_lock import Lock, NotAcquired

KEY, SIGNAL = "lock:res", "lock-signal:res"


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


@pytest.mark.parametrize("chosen", [None, "mine"])
def test_a_delete_through_the_programs_connection_has_its_signal(server, make_proxy, chosen):
    proxy = make_proxy(server)
    with redis.from_url(proxy.url) as client:
        lock = Lock(client, "res", id=chosen, signal_expire=HOUR)
        assert lock.acquire()
        client.client_kill_filter(_type="normal")  # as the server's idle timeout does
        time.sleep(0.11)  # a younger lock is released without a look at the connection
        with socket.create_server(("127.0.0.1", 0)) as silent:
            proxy.master = SimpleNamespace(port=silent.getsockname()[1])
            lock.release()
            keys = server.keys()
            proxy.master = server
        proxy.reset()
        eventually(lambda: is_free(lock))
    assert keys == [SIGNAL.encode()]
    assert calls_of(server)["rpush"] == 1


def is_free(lock):
    """Ask on the drop-in's own connection, which first sends what is still queued."""
    with suppress(redis.ConnectionError):
        return not lock.locked()
    return False


@pytest.mark.parametrize("rules", ["", "-rpush", f"resetkeys ~{KEY}"])
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_release_after_a_close_signals_at_once_if_it_may_and_has_deleted(server, rules, is_lost):
    server.command("ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all", *rules.split())
    with redis.from_url(server.url, username="app", password="secret") as client:
        lock = Lock(client, "res", signal_expire=HOUR)
        assert lock.acquire()
        client.close()
        if is_lost:
            server.command("DEL", KEY)
            with pytest.raises(NotAcquired):
                lock.release()
        else:
            lock.release()
        assert server.keys() == [SIGNAL.encode()] * (not rules and not is_lost)


@pytest.mark.parametrize("expire", [None, 100])
def test_an_interrupted_release_signals(server, monkeypatch, expire):
    def release_and_interrupt(client, held):
        Redlock.release(client, held, confirm=False)
        raise KeyboardInterrupt

    with redis.from_url(server.url) as client:
        lock = Lock(client, "res", expire, signal_expire=HOUR)
        assert lock.acquire()
        monkeypatch.setattr(Fast, "release", release_and_interrupt)
        with pytest.raises(KeyboardInterrupt):
            lock.release()
        assert not lock.locked()
    assert server.keys() == [SIGNAL.encode()]


@pytest.mark.parametrize("expire", [None, 100])
@pytest.mark.parametrize("breaks", [False, True])
def test_an_unconfirmed_release_signals_after_its_delete(server, make_proxy, expire, breaks):
    proxy = make_proxy(server)
    with redis.from_url(proxy.url, socket_timeout=0.1) as client, Monitor(server) as monitor:
        lock = Lock(client, "res", expire, signal_expire=HOUR)
        assert lock.acquire()
        if breaks:
            proxy.refusing = True
            proxy.reset()
        else:
            proxy.up.delay_ms = 300
        with suppress(redis.ConnectionError, redis.TimeoutError):  # only without a ttl
            lock.release()
        proxy.heal()
        eventually(lambda: server.keys() == [SIGNAL.encode()])
        assert monitor.inner("DEL")[-1][1] == SIGNAL.encode()


def test_a_client_for_one_lock_starts_no_thread(server, make_proxy, monkeypatch):
    monkeypatch.setattr(main_api, "_FIRST_SIGNAL_NS", 5 * 10**9)  # so that no stall outlasts it
    proxy = make_proxy(server)
    proxy.down.delay_ms = 5
    with redis.from_url(proxy.url) as client:
        lock = Lock(client, "res", 100, signal_expire=HOUR)
        assert lock.acquire()
        lock.release()
        assert not lock._rf_fast()._driver.maintenance.running
        assert server.keys() == [SIGNAL.encode()]


@pytest.mark.extra
@pytest.mark.parametrize("expire", [None, 100])
def test_a_release_on_a_busy_server_signals_once_that_is_free(server, expire):
    server.command("CONFIG", "SET", "lua-time-limit", 1)
    with (
        redis.from_url(server.url, socket_timeout=0.1) as client,
        socket.create_connection(("127.0.0.1", server.port)) as looping,
    ):
        lock = Lock(client, "res", expire, signal_expire=HOUR)
        assert lock.acquire()
        looping.sendall(b"EVAL 'while true do end' 0\r\n")
        with pytest.raises(redis.ResponseError, match="BUSY"):
            eventually(lambda: not server.command("PING"))
        with suppress(redis.RedisError):  # only without a ttl
            lock.release()
        time.sleep(0.1)  # the signal's reply is not awaited
        server.command("SCRIPT", "KILL")
        assert looping.recv(1) == b"-"
        eventually(lambda: server.keys() == [SIGNAL.encode()])


def test_the_delete_after_a_failed_check_of_an_id_signals(server, monkeypatch):
    def interrupt_after_the_set(*_):
        if server.keys():
            raise KeyboardInterrupt

    monkeypatch.setattr(Fast, "owned_as", interrupt_after_the_set)
    with redis.from_url(server.url) as client, pytest.raises(KeyboardInterrupt):
        Lock(client, "res", id="mine", signal_expire=HOUR).acquire()
    assert server.keys() == [SIGNAL.encode()]


def test_a_release_on_a_server_that_cannot_save_signals_once_that_accepts_writes(server):
    with redis.from_url(server.url) as client:
        lock = Lock(client, "res", 100, signal_expire=HOUR)
        assert lock.acquire()
        client.config_set("save", "3600 1")
        folder = Path(client.config_get("dir")["dir"])
        (blocker := folder / client.config_get("dbfilename")["dbfilename"]).unlink(missing_ok=True)
        blocker.mkdir()
        try:
            client.bgsave()
            eventually(lambda: client.info("persistence")["rdb_last_bgsave_status"] == "err")
            lock.release()
            eventually(lambda: client.info("errorstats")["errorstat_MISCONF"]["count"] > 1)
        finally:
            client.config_set("save", "")
            blocker.rmdir()
        eventually(lambda: server.keys() == [SIGNAL.encode()])
        client.save()  # clears the error for the server's next test
