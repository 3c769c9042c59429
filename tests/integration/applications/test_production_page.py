"""Deploys docs/operations/production.md and several-servers.md, and restarts the servers.

A single server that was built without TLS gets a plain port, behind a proxy with its certificate.
"""

import os
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from support.certs import Identity
from support.command_line import PROGRAM
from support.deployment import (
    NAMES,
    PAGES,
    TTL_MS,
    Site,
    blocks,
    checks_in,
    contest,
    has_tls,
    reserve,
    section,
    several_machines,
)
from support.dropins import SEVERAL, SINGLE, Pottery, PythonRedisLock, scene_of
from support.helpers import HOUR, eventually, is_renewed
from support.redis_7_0 import chosen_or_redis_7_0
from support.stuck_page import KILL, LIST, RELEASE, STATUS, write_redis_cli
from support.tls_front import TlsFront

from redlock_fast import Redlock
from redlock_fast.compat import path_of

pytestmark = [pytest.mark.extra, pytest.mark.linux("a download of Redis 7.0")]

PAGE = (PAGES / "production.md").read_text()
(RULES,) = re.findall(r"(?m)^user locks (.*)", PAGE)


@pytest.fixture
def site(tmp_path, net, certs):
    with ExitStack() as stack:
        port = reserve(stack, "127.0.0.1")
        site = Site(tmp_path, stack, chosen_or_redis_7_0(), 1, "127.0.0.", port)
        (server,) = site.servers
        if not has_tls(site.program):
            folder = server.root / "etc/redis"
            identity = Identity(str(folder / "server.pem"), str(folder / "server.key"), "")
            context = certs.server_context(identity)
            site.port = TlsFront(net, SimpleNamespace(port=port), certs, context).port
            plain = re.sub("(?m)^tls-.*\n", "", (folder / "redis.conf").read_text())
            (folder / "redis.conf").write_text(plain.replace("port 0", f"port {port}"))
        site.client.follow(*blocks("production", "5."), blocks("production", "6.")[0])
        write_redis_cli(tmp_path, site.port)
        server.start()
        yield site


def follow_the_steps_for_a_stuck_lock(site, app):
    """Find and stop `app`, which hangs under its lock, and release the claim by hand."""
    (server,) = site.servers
    exports = "; ".join(re.findall("`(export .*?)`", PAGE))
    (options,) = re.findall("`(--tls .*?)`", PAGE)

    def step(command, name="import"):
        command = command.replace("import:north", name).replace("redis-cli", f"redis-cli {options}")
        return site.client.shell(f"{exports}; {command}")

    listed = re.findall(r"(?m)^(\S+): held", step(LIST[0]))
    assert set(listed) == {*NAMES, "lock:import", "lock:prices", "lock:claim"}
    (pid,) = re.findall(r"owner .*:(\d+)\n", step(STATUS[0]))
    assert int(pid) == app.pid
    step(KILL[1].removeprefix("$ ").replace("4711", pid))
    assert app.wait(20) == 128 + signal.SIGTERM
    assert not server.command("EXISTS", "lock:import")
    holder = re.search(r"held by (\w+)", step(STATUS[0], "claim"))[1]
    assert step("redis-cli GET lock:claim").startswith(holder)
    step(RELEASE[0].replace("3fa9c1", holder), "claim")
    assert not server.command("EXISTS", "lock:claim")


@pytest.mark.versions
def test_the_setup_keeps_one_holder_through_a_clean_restart_and_a_crash(site, restart_limit):
    (server,) = site.servers
    program = site.client.root / "app.py"
    program.write_text(program.read_text().replace("...", "signal.pause()"))
    app = site.client.spawn(sys.executable, program)
    eventually(lambda: server.command("EXISTS", "lock:import"), 20)
    with (
        ThreadPoolExecutor(3) as pool,
        Redlock(site.urls) as holder,
        Redlock(site.urls) as rival,
        ExitStack() as held,
    ):
        locks = [held.enter_context(holder.lock(name)) for name in NAMES]
        locks.append(held.enter_context(holder.read_lock("lock:prices")))
        only_renewed_s = time.monotonic() + TTL_MS / 1000
        assert holder.acquire("lock:claim", HOUR)
        waiters = [pool.submit(rival.acquire, name, TTL_MS, wait=HOUR) for name in NAMES[:3]]
        assert [*map(checks_in, site.doctor())] == [{"one-server"}, {"one-server", "not-checked"}]
        # From then on, a server that dropped the renewals would have no lock after its restart.
        time.sleep(max(0, only_renewed_s - time.monotonic()))
        taken = [*NAMES, "lock:import", "lock:prices", "lock:claim"]
        for how in signal.SIGTERM, signal.SIGKILL:
            restart_limit()
            server.stop(how)
            server.start()
            assert server.command("EXISTS", *taken) == len(taken)
            with rival.lock("lock:free", wait=5_000):
                assert not any(rival.acquire_many(taken, TTL_MS))
            eventually(is_renewed(server, NAMES[-1], TTL_MS), TTL_MS / 1000)
        follow_the_steps_for_a_stuck_lock(site, app)
        assert all(lock.held for lock in locks)
        assert not any(waiter.done() for waiter in waiters)
        held.close()
        assert all(waiter.result(20).release() for waiter in waiters)


def test_three_servers_keep_their_locks_through_a_rolling_restart_and_crashes(
    tmp_path, restart_limit
):
    def all_are_ready():
        report = site.client.shell(re.search("`(redlock-fast masters .*?)`", steps)[1])
        return report.count(" ready ") == 3

    steps = section("several-servers", "Restarting several servers")
    pause_s = int(re.search(r"That is (\d+) s with the default ttl", steps)[1])
    with several_machines(tmp_path, 3) as site:
        servers = first, second, third = site.servers
        for server in servers:
            server.start()
        site.client.follow(*blocks("several-servers", "Setting up three servers"))
        assert site.client.shell("python app.py") == ""
        assert [*map(checks_in, site.doctor())] == [set(), {"not-checked"}]
        with contest(site.urls) as locks:
            assert all_are_ready()
            for server in servers:
                restart_limit()
                server.stop(signal.SIGTERM)
                server.start()
                eventually(all_are_ready, 20)
                if server is not third:  # which is also the next to go down
                    time.sleep(pause_s)
                    locks.check(servers)
            third.stop(signal.SIGKILL)
            locks.check([first, second])
            for server in first, second:
                server.stop(signal.SIGKILL)
            for server in servers:
                server.start()
            locks.check([first, second])


def test_the_applications_user_has_exactly_the_rules_of_the_page_on_permissions():
    page = (PAGES.parent / "reference/permissions.md").read_text()
    listed = re.findall(r"(?m)^ACL SETUSER locks (.*)", page)
    expected = set(" ".join(listed).split()) - {"reset", ">change-me"}
    assert set(RULES.split()) - {">locks-password"} == expected


def test_doctor_passes_a_hosted_server_if_it_ignores_the_listed_checks(make_local_masters):
    def doctor(*options):
        url = primary.url.replace("//", "//locks:locks-password@")
        command = [*PROGRAM, "doctor", "--prefix", "lock:", *options]
        env = os.environ | {"REDLOCK_MASTERS": url}
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        return done.returncode, checks_in(done.stdout) - {"one-server", "not-checked"}

    args = ["--rename-command", "config", "", "--maxmemory", "256mb"]
    primary, replica = make_local_masters(2, args=args)
    replica.command("REPLICAOF", "127.0.0.1", primary.port)
    eventually(lambda: b"connected_slaves:1" in primary.command("INFO", "replication"), 20)
    primary.command("ACL", "SETUSER", "locks", *RULES.split())
    assert doctor() == (1, {"persistence", "replicas"})
    cells = re.findall(r"(?m)^\| (`.*?) \|", section("production", "A hosted server"))
    assert doctor("--ignore", ",".join(re.findall("`(.*?)`", " ".join(cells)))) == (0, set())


class Customized:
    """Like a tracer's patch, this makes a drop-in send its commands through the client."""

    def execute_command(self, *words, **options):
        return super().execute_command(*words, **options)


@pytest.mark.versions
@pytest.mark.parametrize("mixins", [(), (Customized,)], ids=["fast path", "through the client"])
@pytest.mark.parametrize("kind", SINGLE + SEVERAL)
def test_the_applications_user_works_for_each_drop_in(make_local_masters, kind, mixins):
    (master,) = make_local_masters(1)
    rules = RULES
    table = section("../reference/permissions", "Drop-ins")
    more = dict(re.findall(r"(?m)^\| (\S+) \| `(.*)` \|", table))
    if issubclass(kind, (Pottery, PythonRedisLock)):
        rules += " " + more[kind.drop_in.replace("_", "-")]
    else:
        rules = rules.replace("lock:*", f"{kind.key}*")  # as if the name began with "lock:"
    master.command("ACL", "SETUSER", "locks", *rules.split())
    with scene_of(kind) as scene:
        client = scene.client(master, *mixins, username="locks", password="locks-password")
        holder, rival = (scene.subject(client) for _ in range(2))
        assert path_of(holder.lock).fast is not bool(mixins)
        master.command("SCRIPT", "FLUSH")
        assert holder.acquire()
        assert not rival.acquire()
        if kind is PythonRedisLock:
            assert not rival.lock.acquire(timeout=0.05)
        master.command("EXPIRE", kind.key, 50)
        if "extend" in kind.verbs:
            holder.extend()
            assert master.command("TTL", kind.key) > 50
        if "locked" in kind.verbs:
            assert holder.locked()
        holder.release()
        eventually(lambda: not master.command("EXISTS", kind.key))
    refused = {row[row.index(b"object") + 1] for row in master.command("ACL", "LOG")}
    # redis-py reports its version, and ignores a refusal. Redis 6.2 logs no subcommand.
    assert refused <= {b"client|setinfo", b"client"}
