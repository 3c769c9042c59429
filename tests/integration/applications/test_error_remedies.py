"""The advice of docs/reference/errors.md: first the fault, then the remedy, with one client."""

import os
import shutil
import socket
import subprocess
import sys
import time
from contextlib import closing, contextmanager

import pytest
import redis
from support.helpers import HOUR, closed_port, eventually, occupy, outcomes

from redlock_fast import LockLost, NoQuorum, NotAcquired
from redlock_fast.testing import LocalCluster

pytestmark = pytest.mark.slow


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


@contextmanager
def admin_of(server):
    """A connection that was opened before the fault, and so is not locked out by it."""
    with closing(redis.Redis(port=server.port, single_connection_client=True)) as admin:
        yield admin.execute_command


def outcome_of(api, client):
    try:
        lock = api.call(client.acquire, os.urandom(8).hex(), HOUR, wait=0)
    except NoQuorum as error:
        return outcomes(error)[0]
    return "granted" if lock else "taken"


def await_outcome(api, client, outcome):
    deadline = time.monotonic() + 15
    while (last := outcome_of(api, client)) != outcome:
        assert time.monotonic() < deadline, last
        time.sleep(0.02)


@pytest.mark.parametrize(
    ("outcome", "fault", "remedy"),
    [
        ("OOM", "CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0"),
        ("NOREPLICAS", "CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0"),
        ("MAXCLIENTS", "CONFIG SET maxclients 1", "CONFIG SET maxclients 100"),
        ("NOPERM", "ACL SETUSER default -set", "ACL SETUSER default +set"),
        ("CONFIG", "ACL SETUSER default >secret", "ACL SETUSER default nopass"),
        ("READONLY", "REPLICAOF 127.0.0.1 {port}", "REPLICAOF NO ONE"),
        (
            "MASTERDOWN",
            "CONFIG SET replica-read-only no; CONFIG SET replica-serve-stale-data no; "
            "REPLICAOF 127.0.0.1 {port}",
            "REPLICAOF NO ONE",
        ),
        ("timeout", "CLIENT PAUSE 30000 WRITE", "CLIENT UNPAUSE"),
    ],
    ids=lambda value: value.split()[0],
)
def test_a_corrected_server_grants_locks_to_the_same_client(api, server, outcome, fault, remedy):
    client = api.client([server], connect=False)
    with admin_of(server) as run, closed_port() as port:
        for command in fault.format(port=port).split(";"):
            run(*command.split())
        await_outcome(api, client, outcome)
        run(*remedy.split())
    await_outcome(api, client, "granted")


def test_a_wrong_password_is_cured_on_the_server(api, server):
    server.command("ACL", "SETUSER", "app", "on", ">old", "~*", "+@all")
    client = api.client([f"redis://app:new@{server.address}"])
    await_outcome(api, client, "CONFIG")
    server.command("ACL", "SETUSER", "app", ">new")
    await_outcome(api, client, "granted")


def test_refused_is_cured_by_starting_the_server(api, server):
    client = api.client([server])
    server.kill()
    await_outcome(api, client, "refused")
    server.restart()
    await_outcome(api, client, "granted")


def test_misconf_is_cured_by_a_successful_save(api, make_local_masters, tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    (server,) = make_local_masters(1, args=["--dir", str(disk), "--save", "3600", "1"])
    client = api.client([server])
    (disk / "dump.rdb").mkdir()  # a file cannot replace a folder
    server.command("BGSAVE")
    await_outcome(api, client, "MISCONF")

    shutil.rmtree(disk / "dump.rdb")
    assert outcome_of(api, client) == "MISCONF"
    server.command("BGSAVE")
    await_outcome(api, client, "granted")


def test_loading_ends_without_any_action(api, make_local_masters):
    (primary,) = make_local_masters(1, args=["--repl-diskless-sync-delay", "0"])
    slow = ["--key-load-delay", "20000", "--loading-process-events-interval-bytes", "1024"]
    (server,) = make_local_masters(1, args=[*slow, "--replica-read-only", "no"])
    primary.command("MSET", *(word for i in range(150) for word in (i, os.urandom(1024))))
    client = api.client([server])
    # `restart` returns only after the loading, so let the server load a primary's data instead.
    server.command("REPLICAOF", "127.0.0.1", primary.port)
    await_outcome(api, client, "LOADING")
    await_outcome(api, client, "granted")


def test_clusterdown_is_cured_by_assigning_the_slots(api):
    with LocalCluster(1, replicas=0) as cluster:
        client = api.client([cluster])
        (node,) = cluster.primaries
        node.command("CONFIG", "SET", "cluster-require-full-coverage", "yes")
        node.command("CLUSTER", "DELSLOTS", 0)
        await_outcome(api, client, "CLUSTERDOWN")
        node.command("CLUSTER", "ADDSLOTS", 0)
        await_outcome(api, client, "granted")
        api.close(client)


@pytest.mark.parametrize("has_written", [False, True])
def test_script_kill_cures_busy_unless_the_script_has_written(api, server, has_written):
    client = api.client([server])
    server.command("CONFIG", "SET", "lua-time-limit", 10)
    script = "redis.call('set', 'a', 1) " * has_written + "while true do end"
    with admin_of(server) as run, socket.create_connection(("127.0.0.1", server.port)) as other:
        other.sendall(f'EVAL "{script}" 0\r\n'.encode())
        await_outcome(api, client, "BUSY")
        if has_written:
            with pytest.raises(redis.ResponseError, match="UNKILLABLE"):
                run("SCRIPT", "KILL")
            server.restart()
        else:
            run("SCRIPT", "KILL")
    await_outcome(api, client, "granted")


def test_err_is_counted_in_errorstats(api, make_local_masters):
    (server,) = make_local_masters(1, args=["--rename-command", "SET", "PUT"])
    await_outcome(api, api.client([server]), "ERR")
    assert b"errorstat_ERR" in server.command("INFO", "errorstats")


def test_not_acquired_is_avoided_by_try_lock_or_a_longer_wait(api, server):
    client = api.client([server])
    occupy([server], "res")
    with pytest.raises(NotAcquired):
        api.block(client.lock("res")).leave()
    assert api.block(client.try_lock("res")).lock is None
    server.command("PEXPIRE", "res", 1000)
    assert api.block(client.lock("res", wait=20_000)).lock


def test_a_longer_ttl_survives_the_outage_in_which_a_lock_expires(api, server, caplog):
    client = api.client([server])
    short, long = (api.block(client.lock(f"res:{ttl}", ttl)) for ttl in (1000, 30_000))
    assert short.lock
    assert long.lock
    server.pause()
    eventually(lambda: "'res:1000' was lost" in caplog.text)
    server.resume()
    with pytest.raises(LockLost) as caught:
        short.leave()
    assert caught.value.reason == "expired"
    long.leave()


@pytest.mark.parametrize("outage", ["pause", "refusal"])
def test_after_no_quorum_a_held_lock_is_extended_and_detached(api, server, outage):
    client = api.client([server])
    lock = api.call(client.acquire, "res", HOUR)
    if outage == "pause":
        server.pause()
    else:
        server.command("ACL", "SETUSER", "default", "-@scripting")
    for call in lock.extend, lock.detach:
        with pytest.raises(NoQuorum):
            api.call(call)
    held = lock.held
    server.resume()
    server.command("ACL", "SETUSER", "default", "+@all")
    assert held
    assert api.call(lock.extend)
    assert api.call(api.client([server]).adopt, "res", api.call(lock.detach), HOUR)


def test_after_no_quorum_from_detach_a_lock_that_is_not_held_is_released(api, server):
    lock = api.call(api.client([server]).acquire, "res", HOUR)
    assert api.call(lock.extend)
    server.pause()
    with pytest.raises(NoQuorum):
        api.call(lock.detach)
    assert not lock.held
    server.resume()
    assert api.call(api.client([server]).acquire, "res", HOUR, wait=20_000)


UNLOCKED_CODE = """
from redlock_fast import Redlock

client = Redlock(URL)

def test_a_context_as_a_condition():
    if client.lock("res"):
        pass

def test_try_lock_without_as():
    with client.try_lock("res"):
        pass

def test_braces_in_a_name():
    client.lock("lock:order:{order_id}")(lambda order_id: None)

def test_the_advised_lines():
    with client.try_lock("res") as lock:
        assert not lock
    client.lock(lambda order_id: f"lock:order:{order_id}")(lambda order_id: None)(17)
"""


def test_pytest_with_w_error_fails_each_kind_of_unlocked_code(server, tmp_path):
    occupy([server], "res")
    (tmp_path / "test_it.py").write_text(UNLOCKED_CODE.replace("URL", repr(server.url)))
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-W", "error", "-rp"],
        cwd=tmp_path,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "3 failed, 1 passed" in done.stdout
    assert "PASSED test_it.py::test_the_advised_lines" in done.stdout
