"""Deploys the blocks of docs/operations/production.md, and restarts that server under its locks.

Only the address, the port and the root of the paths are replaced. A server that was built without
TLS gets a plain port instead, behind a proxy with the page's certificate.
"""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import redis
from support.certs import Identity
from support.helpers import HOUR, eventually, is_renewed
from support.redis_7_0 import chosen_or_redis_7_0
from support.stuck_page import KILL, LIST, RELEASE, STATUS, write_redis_cli
from support.tls_front import TlsFront
from tools.servers.run import version_of

from redlock_fast import Redlock

pytestmark = [pytest.mark.extra, pytest.mark.versions, pytest.mark.linux("a download of Redis 7.0")]

PAGES = Path(__file__).resolve().parents[3] / "docs/operations"
PAGE = (PAGES / "production.md").read_text()
NAMES = [f"lock:job:{number}" for number in range(20)]
TTL_MS = 10_000  # the default


class Deployment:
    """The page's files under `root`, its server, and a shell with its variables."""

    def __init__(self, root, stack, start_front):
        self.root, self._stack = root, stack
        self._program = chosen_or_redis_7_0()
        self._server = None
        path = [str(root), str(Path(sys.executable).parent), os.environ["PATH"]]
        self.env = {name: value for name, value in os.environ.items() if name != "REDLOCK_MASTERS"}
        self.env["PATH"] = os.pathsep.join(path)
        for folder in "etc/redis", "etc/locks", "var/lib/redis":
            (root / folder).mkdir(parents=True)
        self.port = listening = self._reserve_port()
        self.shell(self._shell_blocks()[0])
        cert, key = (str(root / "etc/redis" / name) for name in ("server.pem", "server.key"))
        shutil.copy(cert, root / "etc/locks/ca.pem")
        if not self._has_tls():
            self.port = start_front(SimpleNamespace(port=listening), Identity(cert, key, "")).port
        for name, text in re.findall(
            r"<!-- file: (\S+) -->\n```\w+\n(.*?)```", self.page, re.DOTALL
        ):
            if listening != self.port:
                text = re.sub("(?m)^tls-.*\n", "", text).replace("port 0", f"port {listening}")
            (root / name).write_text(text)
        write_redis_cli(root, self.port)
        _, export, self.doctor_commands = self._shell_blocks()
        self.url = self.env["LOCKS_URL"] = self.shell(f'{export}printf %s "$LOCKS_URL"')
        (self._admin_url,) = re.findall('masters = "(.*)"', self.page)

    @property
    def page(self):
        text = PAGE.replace("10.0.0.1", "127.0.0.1").replace("6379", str(self.port))
        return re.sub("/etc/|/var/", lambda match: f"{self.root}{match[0]}", text)

    def _shell_blocks(self):
        return re.findall(r"<!-- shell -->\n```sh\n(.*?)```", self.page, re.DOTALL)

    def _reserve_port(self):
        """Bind a port without listening, so that only the server can take it, also after a kill."""
        held = self._stack.enter_context(socket.socket())
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        return held.getsockname()[1]

    def _has_tls(self):
        # Debian's Redis 7.0 has TLS, but a downloaded one is started by a script.
        is_7_0 = version_of(self._program).startswith("7.0.")
        return is_7_0 or b"SSL_CTX_new" in Path(self._program).read_bytes()

    def shell(self, command):
        return subprocess.check_output(["sh", "-ec", command], env=self.env, text=True, timeout=60)

    def spawn(self, *command):
        process = self._stack.enter_context(subprocess.Popen(command, env=self.env, cwd=self.root))
        self._stack.callback(process.kill)
        return process

    def command(self, *words):
        """Send one command as the page's administrator."""
        pool = redis.ConnectionPool.from_url(self._admin_url)
        try:
            return redis.Redis(connection_pool=pool).execute_command(*words)
        finally:
            pool.disconnect()

    def start_server(self):
        def has_loaded():
            assert self._server.poll() is None, "the server has exited; see its output"
            with suppress(redis.ConnectionError):
                return self.command("DBSIZE") >= 0

        (config,) = re.findall(r"`redis-server (\S+)`", self.page)
        self._server = self.spawn(self._program, config)
        eventually(has_loaded, 20)

    def restart_server(self, how):
        self._server.send_signal(how)
        self._server.wait(20)
        self.start_server()


@pytest.fixture
def deployment(tmp_path, net, certs):
    def start_front(server, identity):
        return TlsFront(net, server, certs, certs.server_context(identity))

    with ExitStack() as stack:
        deployment = Deployment(tmp_path, stack, start_front)
        deployment.start_server()
        yield deployment


def check_with_doctor(deployment):
    """Run the page's commands, which fail at a danger or a warning."""
    found = [
        set(re.findall(r"\(check: (.*)\)", deployment.shell(command))) - {"tls-fallback"}
        for command in deployment.doctor_commands.splitlines()
    ]
    assert found == [{"one-server"}, {"one-server", "not-checked"}]


def follow_the_steps_for_a_stuck_lock(deployment, app):
    """Find and stop `app`, which hangs under its lock, and release the claim by hand."""
    (export,) = re.findall("`(export .*?)`", deployment.page)
    (options,) = re.findall("`(--tls .*?)`", deployment.page)

    def step(command, name="import"):
        command = command.replace("import:north", name).replace("redis-cli", f"redis-cli {options}")
        return deployment.shell(f"{export}; {command}")

    listed = re.findall(r"(?m)^(\S+): held", step(LIST[0]))
    assert {f"lock:{name}" for name in listed} == {
        *NAMES,
        "lock:import",
        "lock:prices",
        "lock:claim",
    }
    (pid,) = re.findall(r"owner .*:(\d+)\n", step(STATUS[0]))
    assert int(pid) == app.pid
    step(KILL[1].removeprefix("$ ").replace("4711", pid))
    assert app.wait(20) == 128 + signal.SIGTERM
    assert not deployment.command("EXISTS", "lock:import")
    step(RELEASE[0], "claim")
    assert not deployment.command("EXISTS", "lock:claim")


def test_the_setup_keeps_one_holder_through_a_clean_restart_and_a_crash(deployment, restart_limit):
    program = deployment.root / "app.py"
    program.write_text(program.read_text().replace("...", "signal.pause()"))
    app = deployment.spawn(sys.executable, program)
    eventually(lambda: deployment.command("EXISTS", "lock:import"), 20)
    with (
        ThreadPoolExecutor(3) as pool,
        Redlock(deployment.url) as holder,
        Redlock(deployment.url) as rival,
        ExitStack() as blocks,
    ):
        locks = [blocks.enter_context(holder.lock(name)) for name in NAMES]
        locks.append(blocks.enter_context(holder.read_lock("lock:prices")))
        only_renewed_s = time.monotonic() + TTL_MS / 1000
        assert holder.acquire("lock:claim", HOUR)
        waiters = [pool.submit(rival.acquire, name, TTL_MS, wait=HOUR) for name in NAMES[:3]]
        check_with_doctor(deployment)
        # From then on, a server that dropped the renewals would have no lock after its restart.
        time.sleep(max(0, only_renewed_s - time.monotonic()))
        taken = [*NAMES, "lock:import", "lock:prices", "lock:claim"]
        for how in signal.SIGTERM, signal.SIGKILL:
            restart_limit()
            deployment.restart_server(how)
            assert deployment.command("EXISTS", *taken) == len(taken)
            with rival.lock("lock:free", wait=5_000):
                assert not any(rival.acquire_many(taken, TTL_MS))
            eventually(is_renewed(deployment, NAMES[-1], TTL_MS), TTL_MS / 1000)
        follow_the_steps_for_a_stuck_lock(deployment, app)
        assert all(lock.held for lock in locks)
        assert not any(waiter.done() for waiter in waiters)
        blocks.close()
        assert all(waiter.result(20).release() for waiter in waiters)


def test_the_applications_user_has_exactly_the_rules_of_the_page_on_permissions():
    listed = re.findall(r"(?m)^ACL SETUSER locks (.*)", (PAGES / "permissions.md").read_text())
    (rules,) = re.findall(r"(?m)^user locks (.*)", PAGE)
    expected = set(" ".join(listed).split()) - {"reset", ">change-me"}
    assert set(rules.split()) - {">locks-password"} == expected
