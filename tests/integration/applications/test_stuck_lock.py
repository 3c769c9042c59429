"""The commands of docs/operations/stuck.md find and end a worker that hangs under its lock."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import pytest
import redis
from support.helpers import HOUR, eventually
from support.stuck_page import KILL, LIST, RELEASE, RELEASE_BY_VALUE, STATUS, write_redis_cli

from redlock_fast import LockLost
from redlock_fast.compat import redis_lock

pytestmark = [pytest.mark.extra, pytest.mark.skipif(sys.platform == "win32", reason="needs sh")]

WORKER = """
import sys, threading
from redlock_fast import Redlock

with Redlock(sys.argv[1], owner=True).lock("lock:import:north", int(sys.argv[2])):
    print("working", flush=True)
    threading.Event().wait()
"""


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


@pytest.fixture
def hang(server):
    """Starts a worker with this ttl, and returns its process once it holds the lock."""
    workers = []

    def start(ttl):
        command = [sys.executable, "-c", WORKER, server.url, str(ttl)]
        workers.append(subprocess.Popen(command, stdout=subprocess.PIPE))
        assert workers[-1].stdout.readline() == b"working\n"
        return workers[-1]

    yield start
    for worker in workers:
        with worker:
            worker.kill()


@pytest.fixture
def shell(server, tmp_path):
    (tmp_path / "locks.toml").write_text(f'masters = "{server.url}"')
    write_redis_cli(tmp_path, server.port)
    path = os.pathsep.join([str(tmp_path), str(Path(sys.executable).parent), os.environ["PATH"]])
    env = {"PATH": path, "REDLOCK_CONFIG": str(tmp_path / "locks.toml"), "REDLOCK_MASTERS": ""}
    return lambda command: subprocess.check_output(
        ["sh", "-c", command], env=os.environ | env, text=True, timeout=60
    )


def release(shell, name, options=""):
    """Run the page's steps 2 and 4 for this name."""
    status, command = (
        f"{step[0].replace('lock:import:north', name)} {options}" for step in (STATUS, RELEASE)
    )
    holder = re.search(r"held by (\w{6})\b", shell(status))[1]
    return shell(f"{command.replace('3fa9c1', holder)} 2>&1")


def shape(output):
    """Return `output` with tokens, times, owners and addresses masked, as they vary by run."""
    return re.sub(
        r"(?<=by )\w{6}|[\w.]+(?= left)|(?<=age )[\w.]+|(?<=owner ).*|[\d.]+:\d+(?=  )", "_", output
    )


def test_the_documented_commands_find_and_kill_a_hung_holder(hang, shell, server, make_client):
    worker = hang(3000)
    client = make_client([server])
    assert make_client([server], owner=True).acquire("lock:report:monday", HOUR)
    assert shape(shell(LIST[0])) == shape(LIST[1])
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(client.acquire, "lock:import:north", 10_000, wait=timedelta(minutes=1))
        status = eventually(lambda: re.match("(?s).* waiting.*", shell(STATUS[0])), 30)[0]
        assert shape(status) == shape(STATUS[1].partition("$ ")[0])
        host, pid = re.search(r"owner (.*):(\d+)\n", status).groups()
        assert (host, int(pid)) == (socket.gethostname(), worker.pid)
        assert not waiter.done()
        # The page's example has two lines: KILL[0] is `py-spy ...`, and KILL[1] is `$ kill 4711`.
        # Run the second with the worker's real PID.
        shell(KILL[1].removeprefix("$ ").replace("4711", pid))
        assert waiter.result()
    assert worker.wait(10) < 0


def test_the_documented_command_releases_the_lock_of_a_hung_holder(
    hang, shell, server, make_client
):
    worker = hang(3_600_000)
    client = make_client([server])
    assert client.holder("lock:import:north").owner.endswith(f":{worker.pid}")
    assert release(shell, "lock:import:north") == RELEASE[1]
    assert client.acquire("lock:import:north", 10_000, wait=0)
    assert worker.poll() is None


def test_status_tells_a_renewed_lock_from_an_abandoned_and_a_busy_one(
    hang, shell, server, make_client
):
    def status():
        return json.loads(shell(f"{STATUS[0]} --json || true"))

    def has_risen():
        seen.append(status())
        return seen[-1]["ms"] > seen[-2]["ms"]

    worker = hang(6000)
    seen = [status()]
    eventually(has_risen, 25)
    (token,) = {each["token"] for each in seen}

    worker.send_signal(signal.SIGSTOP)
    eventually(lambda: (status().get("ms") or 0) < seen[0]["ms"] / 2, 15)
    assert make_client([server]).acquire("lock:import:north", HOUR, wait=20_000)
    assert status()["token"] != token


def test_kill_9_ends_a_stopped_holder_but_does_not_free_its_lock(hang, shell, server):
    worker = hang(HOUR)
    worker.send_signal(signal.SIGSTOP)
    shell(f"kill -9 {worker.pid}")
    assert worker.wait(10) == -signal.SIGKILL
    assert server.command("EXISTS", "lock:import:north")


def test_a_released_claim_can_be_claimed_again(shell, server, make_client):
    client = make_client([server])
    assert make_client([server]).acquire("lock:report:monday", HOUR)
    assert not client.acquire("lock:report:monday", HOUR)
    release(shell, "lock:report:monday")
    assert client.acquire("lock:report:monday", HOUR)


def test_a_permit_is_released_by_its_name_and_its_holder_learns_that_only_later(
    shell, server, make_client
):
    holder, other = (make_client([server]) for _ in range(2))
    block = ExitStack()
    permit = block.enter_context(holder.semaphore("lock:export", 1, ttl=HOUR))
    release(shell, "lock:export:permit:0")
    with other.semaphore("lock:export", 1):
        assert permit.held
    with pytest.raises(LockLost) as caught:
        block.close()
    assert caught.value.reason == "foreign"


@pytest.mark.parametrize(
    "lock_class", [redis.lock.Lock, redis_lock.Lock], ids=["original", "drop-in"]
)
def test_a_lock_without_a_ttl_is_not_listed_and_is_released_by_its_whole_key(
    shell, server, tmp_path, lock_class
):
    with (tmp_path / "locks.toml").open("a") as settings:
        settings.write('\nprefix = "lock:"')
    with redis.Redis(port=server.port) as connection:
        assert lock_class(connection, "job").acquire()
    assert "job" not in shell("redlock-fast list --prefix ''")
    assert "without an end" in shell("redlock-fast status job --prefix ''")
    with pytest.raises(subprocess.CalledProcessError):
        release(shell, "job")
    release(shell, "job", "--prefix ''")
    assert server.keys() == []


def test_the_documented_pipe_releases_a_lock_whose_token_status_does_not_show(shell, server):
    server.command("SET", "lock:report", "worker 7")
    assert "held by another kind of client" in shell("redlock-fast status lock:report")
    shell(RELEASE_BY_VALUE)
    assert server.keys() == []


def test_the_second_lock_tells_a_running_task_from_a_lost_one(shell, server, make_client):
    def second_lock():
        return json.loads(shell(f"{STATUS[0]}:adopter --json || true"))["verdict"]

    client, name = make_client([server], owner=True), "lock:import:north"
    token = client.acquire(name, HOUR).detach()
    assert second_lock() == "free"
    assert not re.search(", (age|owner) ", shell(STATUS[0]))
    with client.adopted_lock(name, token, HOUR) as lock:
        assert second_lock() == "held"
        assert re.search(", age .*, owner ", shell(STATUS[0]))
        lock.detach()
    assert second_lock() == "free"
    release(shell, name)
    assert client.acquire(name, HOUR, wait=0)


def test_status_tells_a_running_job_from_a_finished_and_an_interrupted_one(
    shell, server, make_client
):
    def status(name):
        return json.loads(shell(f"redlock-fast status {name} --json"))

    def has_risen():
        seen.append((status("running")["ms"], status("interrupted")["ms"]))
        return seen[-1][0] > seen[-2][0]

    client = make_client([server])
    with client.try_lock("finished", min_hold=HOUR) as lock:
        assert lock
    with pytest.raises(SystemExit), client.try_lock("interrupted", min_hold=HOUR) as lock:
        sys.exit(0)
    assert ["finished" in status(name) for name in ("finished", "interrupted")] == [True, False]
    with client.try_lock("running", min_hold=HOUR) as lock:
        seen = [(HOUR, HOUR)]
        eventually(has_risen, 25)
    falling = [ms for _, ms in seen]
    assert falling == sorted(falling, reverse=True)


def test_the_lock_is_released_on_all_servers_that_have_it(
    shell, server, make_local_masters, make_client
):
    full, empty = make_local_masters(2)
    assert make_client([server, full]).acquire("lock:import:north", HOUR)
    options = " ".join(f"--master {each.url}" for each in (empty, server, full))
    assert f"{empty.address}  free" in shell(f"{STATUS[0]} {options}")
    release(shell, "lock:import:north", options)
    eventually(lambda: server.keys() == full.keys() == [])
