"""The advice of docs/reference/errors.md: first the fault, then the remedy, with one client."""

import os
import shutil
import socket
import subprocess
import sys
import time
from concurrent.futures import wait
from contextlib import closing, contextmanager

import pytest
import redis
from support.fakes import PASS
from support.helpers import (
    HOUR,
    clients_of,
    closed_port,
    eventually,
    occupy,
    outcomes,
    run_script,
    state_of,
)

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
        text, outcome = str(error), outcomes(error)[0]
        assert "not shown" not in text
        assert ("the server replied with an error" in text) == (outcome == "ERR")
        return outcome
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


PROTECTED_MODE = """
import subprocess

import pytest
from support import lossy_network

from redlock_fast import NoQuorum, Redlock
from redlock_fast.testing import LocalMasters

# Protected mode admits loopback addresses, so use another one, in a private network.
try:
    lossy_network.enter(old_backoff=False)
except lossy_network.Unavailable as error:
    raise SystemExit(f"unavailable: {error}")
subprocess.run(["ip", "address", "add", "192.0.2.1/32", "dev", "lo"], check=True)

with LocalMasters(1, args=["--bind", "127.0.0.1", "192.0.2.1"]) as (server,):
    server.command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all")
    with Redlock(f"redis://app:secret@192.0.2.1:{server.port}") as client:
        with pytest.raises(NoQuorum, match="in protected mode.*DENIED"):
            client.acquire("res", 30_000)
        server.command("CONFIG", "SET", "requirepass", "another")
        assert client.acquire("res", 30_000, wait=15_000)
"""


@pytest.mark.linux("network namespaces")
def test_denied_is_cured_by_requirepass_and_not_by_valid_credentials(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    monkeypatch.setenv("PATH", "/usr/sbin:/sbin", prepend=os.pathsep)
    done = run_script(PROTECTED_MODE)
    if done.stderr.startswith("unavailable"):
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stderr


def test_proto_is_cured_by_the_right_port(api, server, make_fake):
    web = make_fake(lambda *_: b"HTTP/1.1 400 Bad Request\r\n\r\n")
    await_outcome(api, api.client([web], connect=False), "PROTO")
    await_outcome(api, api.client([server]), "granted")


def test_closed_on_a_tls_port_is_cured_by_rediss(api, server, make_tls_front):
    front = make_tls_front(server)
    await_outcome(api, api.client([f"redis://127.0.0.1:{front.port}"], connect=False), "closed")
    await_outcome(api, api.client([front]), "granted")


def test_the_servers_idle_timeout_fails_no_call(api, server):
    client = api.client([server])
    server.command("CONFIG", "SET", "timeout", 1)
    eventually(lambda: clients_of(server) == 0)
    assert outcome_of(api, client) == "granted"


def test_connecting_to_a_plain_port_is_cured_by_the_scheme(api, server, certs):
    # The outcome is `PROTO` instead if the server takes a part of the handshake for a command.
    client = api.client([certs.url(server.port)], connect=False)
    with pytest.raises(NoQuorum, match=r"use redis://|does the port speak TLS"):
        api.call(client.acquire, "res", HOUR)
    await_outcome(api, api.client([server]), "granted")


def test_connecting_is_cured_by_a_longer_wait_and_not_by_connect_timeout(api, server):
    server.pause()
    client = api.client([server], connect=False, connect_timeout=30_000)
    with pytest.raises(NoQuorum) as caught:
        api.call(client.acquire, "res", HOUR, wait=100)
    assert outcomes(caught.value) == ["connecting"]
    patient = api.start(client.acquire, "res", HOUR, wait=20_000)
    time.sleep(0.5)
    server.resume()
    assert patient.result()


def test_a_stall_fails_a_very_short_wait_and_not_a_wait_of_zero(api, server):
    client = api.client([server])
    server.pause()
    with pytest.raises(NoQuorum):
        api.call(client.acquire, "short", HOUR, wait=50)
    once = api.start(client.acquire, "zero", HOUR, wait=0)
    time.sleep(0.3)
    server.resume()
    assert once.result()


def test_busy_ends_when_the_server_catches_up(api, server, make_tls_front):
    front = make_tls_front(server)
    client = api.client([front])
    # Let the replies arrive slowly. A silent server would be `suspect` instead.
    front.record_size, front.piece_size, front.piece_pause_ms = 5, 30, 5
    batches = [
        api.start(client.acquire_many, [f"res:{i}:{j}" for j in range(1000)], HOUR)
        for i in range(8)
    ]
    eventually(lambda: state_of(client, 0)["in_flight"] >= 4096)
    await_outcome(api, client, "busy")
    front.record_size = front.piece_size = front.piece_pause_ms = 0
    wait(batches)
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


def test_tryagain_ends_when_the_server_serves_the_slot(api, make_fake):
    # A real node sends it only for a command with several keys, and a Cluster gets none of those.
    reply = b"-TRYAGAIN Multiple keys request during rehashing of slot\r\n"
    client = api.client([make_fake(lambda command, _: reply if command[0] == b"SET" else PASS)])
    await_outcome(api, client, "TRYAGAIN")
    reply = PASS
    await_outcome(api, client, "granted")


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
    token = api.call(lock.detach)
    assert api.block(api.client([server]).adopted_lock("res", token, HOUR)).lock.held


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
