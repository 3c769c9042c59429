"""Deploys the blocks of the pages in docs/operations, with a folder for each machine.

Only the addresses, the ports and the root of the paths are replaced. A comment before a block says
what to do with it: `shell`, `file: PATH`, or `add to: PATH`.
"""

import itertools
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from support.dropins import RESP2
from support.helpers import HOUR, eventually, is_renewed
from support.redis_7_0 import chosen_or_redis_7_0, redis_7_0
from tools.servers.run import FOLDER, version_of

from redlock_fast import Redlock

PAGES = Path(__file__).resolve().parents[2] / "docs/operations"
FAILOVER_SCRIPT = (PAGES.parent / "examples/failover.py").read_text()
NAMES = [f"lock:job:{number}" for number in range(20)]
TTL_MS = 10_000  # the default


class Block(NamedTuple):
    action: str
    path: str
    text: str


def section(page, heading):
    """Return the text below a heading of the second level, which is named by its beginning."""
    text = (PAGES / f"{page}.md").read_text()
    (found,) = re.findall(rf"(?ms)^## {re.escape(heading)}.*?(?=^## |\Z)", text)
    return found


def blocks(page, heading):
    pattern = r"(?s)<!-- (shell|file|add to):? ?(\S*) -->\n```\w+\n(.*?)```"
    return [Block(*found) for found in re.findall(pattern, section(page, heading))]


def has_tls(program):
    # Debian's Redis 7.0 has TLS, but a downloaded one is started by a script.
    return version_of(program).startswith("7.0.") or b"SSL_CTX_new" in Path(program).read_bytes()


def write_real_redis_cli(folder, program):
    """Put the `redis-cli` that came with this server into `folder`."""
    program, cli = Path(program), folder / "redis-cli"
    if program.is_relative_to(FOLDER / "debian-7.0"):
        cli.write_text(program.read_text().replace("bin/redis-server", "bin/redis-cli"))
        cli.chmod(0o755)
    else:
        cli.symlink_to(program.with_name(program.name.replace("-server", "-cli")))


def reserve(stack, address, port=0):
    """Bind a port without listening, so that only a server can take it, also after a kill."""
    held = stack.enter_context(socket.socket())
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind((address, port))
    return held.getsockname()[1]


class Machine:
    """A folder that stands for the root of a machine, and a shell with its variables."""

    def __init__(self, site, name, address=""):
        self.site, self.root, self.address = site, site.root / name, address
        self.server, self._clients = None, {}
        path = [str(site.root), str(Path(sys.executable).parent), os.environ["PATH"]]
        self.env = {name: value for name, value in os.environ.items() if name != "REDLOCK_MASTERS"}
        self.env["PATH"] = os.pathsep.join(path)
        for folder in "etc/redis", "etc/locks", "var/lib/redis":
            (self.root / folder).mkdir(parents=True)

    def placed(self, text):
        text = text.replace("6379", str(self.site.port)).replace("10.0.0.", self.site.subnet)
        text = text.replace("own-address", self.address)
        text = text.replace("admin-password", self.site.admin_password)
        return re.sub(r"(?<!\.\.)/(etc|var)/", lambda match: f"{self.root}{match[0]}", text)

    def run(self, command):
        words = ["sh", "-ec", self.placed(command)]
        return subprocess.run(
            words, env=self.env, cwd=self.root, stdout=subprocess.PIPE, text=True, timeout=60
        )

    def shell(self, command):
        done = self.run(command)
        assert done.returncode == 0, done.stdout
        return done.stdout

    def follow(self, *blocks):
        for action, path, text in blocks:
            file = self.root / path.lstrip("/")
            if action == "file":
                file.write_text(self.placed(text))
            elif action == "add to":
                # An ACL file gets more rules for its last user.
                separator = " " if file.suffix == ".acl" else "\n"
                file.write_text(file.read_text().rstrip() + separator + self.placed(text))
            elif text.startswith("export LOCKS_URL"):
                self.env["LOCKS_URL"] = self.shell(f'{text}printf %s "$LOCKS_URL"')
            else:
                self.shell(text)

    def spawn(self, *command, pass_fds=()):
        process = subprocess.Popen(command, env=self.env, cwd=self.root, pass_fds=pass_fds)
        self.site.stack.enter_context(process)
        self.site.stack.callback(process.kill)
        return process

    def command(self, *words, port=None):
        """Send one command to this machine's server, as the pages' administrator."""
        port = port or self.site.port
        url = f"rediss://admin:{self.site.admin_password}@{self.address}:{port}"
        if url not in self._clients:  # kept, because polling with new TLS contexts takes a core
            self._clients[url] = redis.Redis.from_url(
                url,
                ssl_ca_certs=str(self.site.client.root / "etc/locks/ca.pem"),
                decode_responses=True,
                retry=Retry(NoBackoff(), 1),
                retry_on_error=[redis.ConnectionError],
                **RESP2,
            )
            self.site.stack.callback(self._clients[url].connection_pool.disconnect)
        return self._clients[url].execute_command(*words)

    def start(self):
        def has_loaded():
            assert self.server.poll() is None, "the server has exited; see its output"
            with suppress(redis.ConnectionError):
                return self.command("DBSIZE") >= 0

        (config,) = re.findall(r"`redis-server (\S+)`", section("production", "4."))
        self.server = self.spawn(self.site.program, self.placed(config))
        eventually(has_loaded, 20)

    def stop(self, how):
        self.server.send_signal(how)
        self.server.wait(20)


class Site:
    """A client's machine, and servers' machines that have followed steps 1 to 3 of production.md.

    The pages' 10.0.0.1 is `subnet` + "1", and their port 6379 is `port`.
    """

    def __init__(self, root, stack, program, size, subnet, port):
        self.root, self.stack, self.program = root, stack, program
        self.subnet, self.port = subnet, port
        self.admin_password = "admin-password"
        self.client = Machine(self, "client")
        self.servers = [Machine(self, f"server-{n}", f"{subnet}{n}") for n in range(1, size + 1)]
        for machine in self.servers:
            for step in "1.", "2.", "3.":
                for block in blocks("production", step):
                    text = block.text.replace("10.0.0.1", "own-address")
                    machine.follow(block._replace(text=text))
            fetched = self.client.root / f"{machine.root.name}.pem"
            shutil.copy(machine.root / "etc/redis/server.pem", fetched)
        self.client.follow(blocks("several-servers", "Setting up three servers")[0])
        self.client.follow(blocks("production", "5.")[1])

    @property
    def urls(self):
        return self.client.env["LOCKS_URL"].split()

    def doctor(self, options=""):
        """Run the commands of step 6, which fail at a danger or a warning. Returns their output."""
        commands = blocks("production", "6.")[1].text.splitlines()
        return [self.client.shell(f"{command} {options}") for command in commands]


def checks_in(report):
    return set(re.findall(r"\(check: (.*)\)", report)) - {"tls-fallback"}


@contextmanager
def several_machines(root, size):
    """Yield a `Site` on loopback addresses of its own. Its servers speak TLS to each other."""
    program = chosen_or_redis_7_0()
    program = program if has_tls(program) else redis_7_0()
    write_real_redis_cli(root, program)
    with ExitStack() as stack:
        subnet = "127.{}.{}.".format(*divmod(reserve(stack, "127.0.0.1"), 256))
        # With four digits, the port also replaces those in 16379 and 26379.
        for port in itertools.count(7379):
            with suppress(OSError):  # a program listens on all addresses
                for offset in 0, 10_000, 20_000:
                    reserve(stack, f"{subnet}1", port + offset)
                break
        yield Site(root, stack, program, size, subnet, port)


class Contest:
    """Renewed locks with the default settings, each with a waiter."""

    def __init__(self, locks, rival, grants):
        self._locks, self._rival, self._grants = locks, rival, grants

    def await_renewal(self, machine):
        eventually(is_renewed(machine, NAMES[-1], TTL_MS), TTL_MS / 1000)

    def check(self, machines):
        """Each lock has its first holder. These machines have the last one, and see it renewed."""
        with self._rival.lock("lock:free", wait=20_000):
            assert not any(self._rival.acquire_many(NAMES, TTL_MS))
        for machine in machines:
            assert machine.command("GET", NAMES[-1]) == self._locks[-1].token
        self.await_renewal(machines[0])
        assert all(lock.held for lock in self._locks)
        assert not any(grant.done() for grant in self._grants)


@contextmanager
def contest(urls):
    """Yield a `Contest`. No lock may be lost, and each waiter must get it only afterwards."""

    def wait_for(name):
        with rival.lock(name, wait=HOUR):
            return time.monotonic()

    with ThreadPoolExecutor(len(NAMES)) as pool, Redlock(urls) as holder, Redlock(urls) as rival:
        with ExitStack() as held:
            locks = [held.enter_context(holder.lock(name, wait=20_000)) for name in NAMES]
            grants = [pool.submit(wait_for, name) for name in NAMES]
            yield Contest(locks, rival, grants)
            released = time.monotonic()
        assert all(grant.result(20) > released for grant in grants)
