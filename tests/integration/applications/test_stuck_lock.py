"""The commands of docs/operations/stuck.md find and end a worker that hangs under its lock."""

import os
import re
import shlex
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest
from support.helpers import HOUR, eventually

pytestmark = [pytest.mark.extra, pytest.mark.skipif(sys.platform == "win32", reason="needs sh")]

PAGE = (Path(__file__).resolve().parents[3] / "docs/operations/stuck.md").read_text()
LIST, STATUS, KILL, RELEASE = re.findall(
    r"^```console\n\$ (.*?)\n(.*?)```$", PAGE, re.DOTALL | re.MULTILINE
)

WORKER = """
import sys, threading
from redlock_fast import Redlock

with Redlock(sys.argv[1], owner=True, prefix="lock:").lock("import:north", int(sys.argv[2])):
    print("working", flush=True)
    threading.Event().wait()
"""
# Stands in for `redis-cli -h HOST GET KEY`, which a test machine may lack.
REDIS_CLI = """\
#!/bin/sh
exec {python} -c '
import redis, sys
sys.stdout.buffer.write(redis.Redis(port={port}).execute_command(*sys.argv[3:]) + b"\\n")
' "$@"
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
    (tmp_path / "locks.toml").write_text(f'masters = "{server.url}"\nprefix = "lock:"')
    program = REDIS_CLI.format(python=shlex.quote(sys.executable), port=server.port)
    (tmp_path / "redis-cli").write_text(program)
    (tmp_path / "redis-cli").chmod(0o755)
    path = os.pathsep.join([str(tmp_path), str(Path(sys.executable).parent), os.environ["PATH"]])
    env = {"PATH": path, "REDLOCK_CONFIG": str(tmp_path / "locks.toml"), "REDLOCK_MASTERS": ""}
    return lambda command: subprocess.check_output(
        ["sh", "-c", command], env=os.environ | env, text=True, timeout=60
    )


def shape(output):
    """Return `output` with tokens, times, owners and addresses masked, as they vary by run."""
    return re.sub(
        r"(?<=by )\w{6}|[\w.]+(?= left)|(?<=age )[\w.]+|(?<=owner ).*|[\d.]+:\d+(?=  )", "_", output
    )


def test_the_documented_commands_find_and_kill_a_hung_holder(hang, shell, server, make_client):
    worker = hang(3000)
    client = make_client([server], prefix="lock:")
    assert make_client([server], prefix="lock:", owner=True).acquire("report:monday", HOUR)
    assert shape(shell(LIST[0])) == shape(LIST[1])
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(client.acquire, "import:north", 10_000, wait=timedelta(minutes=1))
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
    client = make_client([server], prefix="lock:")
    assert client.holder("import:north").owner.endswith(f":{worker.pid}")
    shell(RELEASE[0])
    assert client.acquire("import:north", 10_000, wait=0)
    assert worker.poll() is None
