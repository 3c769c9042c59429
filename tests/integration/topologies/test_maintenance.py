"""The manual's procedures for restarts and failovers, under a fleet of idle and busy clients."""

import itertools
import os
import re
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
import redis
from support.command_line import PROGRAM
from support.deployment import FAILOVER_SCRIPT
from support.facades import Tasks, Threads
from support.fakes import RESET
from support.helpers import HOUR, Stopwatch, all_have, eventually, values_of

from redlock_fast import Redlock
from redlock_fast.compat import redis_lock, redlock_py
from redlock_fast.testing import LocalMasters, LocalSentinel

PAGE = Path(__file__).parents[3] / "docs/operations/several-servers.md"
QUARANTINE_PAGE = (Path(__file__).parents[3] / "docs/guides/quarantine.md").read_text()
DEFAULT_TTL = 10_000
WAIT = 5_000
DNS_CACHE_S = 30


class Fleet:
    """Clients of both facades and a drop-in.

    A client is a function `take(name, wait)`, which returns the lock's release function, or None.
    """

    def __init__(self, stack, urls, ttl, drop_in, checks):
        self.urls, self.ttl = urls, ttl
        self.apis = [stack.enter_context(Threads()), stack.enter_context(Tasks())]
        self.names = map("job:{}".format, itertools.count())
        kinds = [*(partial(self.native, api) for api in self.apis), drop_in]
        self.busy = [kind() for kind in kinds]
        self.idle = [[kind() for kind in kinds] for _ in range(checks)]
        for take in itertools.chain(self.busy, *self.idle):
            take(next(self.names), WAIT)()

    def native(self, api):
        client = api.client(self.urls, connect=False)

        def take(name, wait):
            lock = api.call(client.acquire, name, self.ttl, wait=wait)
            return lock and partial(api.call, lock.release)

        return take

    @contextmanager
    def leaders(self):
        """Hold renewed locks in otherwise idle clients. Yields the token of each name."""
        entered = []
        for api in self.apis * 2:
            entered.append(api.block(api.client(self.urls).lock(next(self.names), self.ttl)))
            time.sleep(self.ttl / 1000 / 12)  # spread them over one period of renewal
        yield {block.lock.resource: block.lock.token.encode() for block in entered}
        for block in entered:
            block.leave()

    @contextmanager
    def workers(self):
        """Have the busy clients share one name. No call may fail, and no two holds may overlap."""
        stop = threading.Event()

        def work(take):
            holds = []
            while not stop.wait(0.05):
                if release := take("shared", WAIT):
                    began = time.monotonic()
                    time.sleep(0.02)
                    holds.append((began, time.monotonic()))
                    assert release() is not False
            return holds

        with ThreadPoolExecutor(len(self.busy)) as pool:
            results = pool.map(work, self.busy)
            try:
                yield
            finally:
                stop.set()
        results = list(results)
        assert all(results)
        holds = sorted(itertools.chain(*results))
        assert all(end <= start for (_, end), (start, _) in itertools.pairwise(holds))

    def check_idle_clients(self):
        """Clients that have been idle so far are refused a held lock, and get a free one."""
        holder = self.native(self.apis[0])

        def check(take):
            name = next(self.names)
            release = holder(name, WAIT)
            assert not take(name, 0), "two holders"
            release()
            take(name, WAIT)()

        with ThreadPoolExecutor() as pool:
            list(pool.map(check, self.idle.pop()))


def holds_all(servers, leaders):
    return all(set(values_of(servers, name)) == {token} for name, token in leaders.items())


@pytest.mark.parametrize(
    "ttl",
    [
        pytest.param(3000, marks=pytest.mark.extra),
        pytest.param(DEFAULT_TTL, marks=pytest.mark.slow),
    ],
)
def test_restarts_with_a_pause_of_two_ttls_lose_no_lock(make_proxy, restart_limit, ttl):
    def drop_in():
        manager = redlock_py.Redlock(urls)
        for server in manager.servers:
            stack.callback(server.close)
        return lambda name, _: (lock := manager.lock(name, ttl)) and partial(manager.unlock, lock)

    with LocalMasters(3) as servers, ExitStack() as stack:
        distant = make_proxy(servers[0])
        distant.up.delay_ms = distant.down.delay_ms = 15
        urls = [distant.url, *servers.urls[1:]]
        fleet = Fleet(stack, urls, ttl, drop_in, checks=6)
        with fleet.leaders() as leaders, fleet.workers():
            for server in servers:
                restart_limit()
                server.kill()
                fleet.check_idle_clients()
                time.sleep(1.2 * ttl / 1000)  # with persistence too, it would return without keys
                server.restart()
                time.sleep(2 * ttl / 1000)
                assert holds_all(servers, leaders)
                fleet.check_idle_clients()


class Pods:
    """Three servers with host names, behind a DNS cache. A new port stands for a new address."""

    def __init__(self, servers):
        self.running = {f"pod-{i}.test": servers[i] for i in range(3)}
        self.spare = list(servers)[3:]
        self.cache = {}

    def replace(self, host):
        """Move a pod at the worst moment: just after its old address was cached."""
        old = self.running[host]
        self.cache[host] = old.port, time.monotonic() + DNS_CACHE_S
        old.kill()
        self.running[host] = self.spare.pop()

    def getaddrinfo(self, host, port, *args, **keywords):
        if host in self.running:
            cached_port, expiry = self.cache.get(host, (None, 0))
            port = cached_port if time.monotonic() < expiry else self.running[host].port
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", ("127.0.0.1", port))]


@pytest.mark.slow
@pytest.mark.parametrize("follows_page", [True, False], ids=["as documented", "two ttls only"])
def test_a_rolling_update_keeps_one_holder_only_if_its_pause_includes_the_dns_cache(
    monkeypatch, follows_page
):
    documented_s = int(re.search(r"minReadySeconds: (\d+)", PAGE.read_text())[1])
    with LocalMasters(5) as servers:
        pods = Pods(servers)
        monkeypatch.setattr(socket, "getaddrinfo", pods.getaddrinfo)
        with Redlock([f"redis://{host}" for host in pods.running]) as client:
            lock = client.acquire("leader", DEFAULT_TTL, renew=True)
            all_have(list(pods.running.values()), "leader", lock.token)
            pods.replace("pod-0.test")
            time.sleep(documented_s if follows_page else 2 * DEFAULT_TTL / 1000)
            pods.replace("pod-1.test")
            # The rival knows the new addresses, like a client behind another cache.
            with Redlock([server.url for server in pods.running.values()]) as rival:
                second = rival.acquire("leader", DEFAULT_TTL, wait=0)
                assert lock.held
                if follows_page:
                    assert not second
                    assert not lock.wait_lost(DEFAULT_TTL)
                else:
                    assert second


@pytest.mark.extra
def test_a_quarantine_is_turned_on_and_awaited_while_other_clients_work(
    masters, make_client, tmp_path
):
    settings = {"quarantine": True, "max_ttl": 2000}
    (tmp_path / "locks.toml").write_text("quarantine = true\nmax_ttl = 2000")
    probe = [*PROGRAM, *re.search("redlock-fast (run .*)", QUARANTINE_PAGE)[1].split()]
    with make_client(masters).lock("leader"):
        for server in masters:
            with Stopwatch() as watch:
                environment = os.environ | {"REDLOCK_MASTERS": server.url}
                subprocess.run(probe, cwd=tmp_path, env=environment, check=True)
            assert watch.ms > settings["max_ttl"]
        upgraded = make_client(masters, **settings)
        assert not upgraded.acquire("leader", 2000, wait=0)
        all_have(masters, "free", upgraded.acquire("free", 2000, wait=0).token)


def use_default_periods(group):
    """`LocalSentinel`'s short periods would demote the old primary within about a second."""
    periods = "info-period", 10_000, "publish-period", 2000, "ping-period", 1000
    limits = "down-after-milliseconds", 30_000, "failover-timeout", 180_000
    for sentinel in group.sentinels:
        with suppress(redis.ResponseError):  # before Redis 7.0 the periods are fixed
            sentinel.command("SENTINEL", "DEBUG", *periods)
        sentinel.command("SENTINEL", "SET", group.service, *limits)


def replication_of(server):
    with redis.Redis("127.0.0.1", server.port) as connection:
        return connection.info("replication")


def wait_for_the_replica(primary):
    offset = replication_of(primary)["master_repl_offset"]
    eventually(lambda: replication_of(primary)["slave0"]["offset"] >= offset)


def end_the_pause(old, new):
    old.command("REPLICAOF", "127.0.0.1", new.port)
    old.command("CLIENT", "KILL", "TYPE", "normal")
    old.command("CLIENT", "UNPAUSE")


@pytest.mark.extra
def test_a_sentinel_failover_with_paused_writes_keeps_one_holder(restart_limit):
    def drop_in():
        sentinel = redis.Sentinel([("127.0.0.1", port) for port in group.sentinels.ports])
        client = sentinel.master_for(group.service)
        for each in client, *sentinel.sentinels:
            stack.callback(each.close)

        def take(name, wait):
            lock = client.lock(name, DEFAULT_TTL / 1000, lock_class=redis_lock.Lock)
            return lock.acquire(blocking=wait > 0, blocking_timeout=wait / 1000) and lock.release

        return take

    with LocalSentinel() as group, ExitStack() as stack:
        use_default_periods(group)
        fleet = Fleet(stack, [group.url], DEFAULT_TTL, drop_in, checks=3)
        with fleet.leaders() as leaders, fleet.workers():
            restart_limit()
            old = group.primary
            old.command("CLIENT", "PAUSE", 30_000, "WRITE")
            wait_for_the_replica(old)
            new = group.failover()
            fleet.check_idle_clients()
            end_the_pause(old, new)
            fleet.check_idle_clients()
            time.sleep(DEFAULT_TTL / 1000)
            fleet.check_idle_clients()
            assert holds_all([new], leaders)


@pytest.mark.extra
@pytest.mark.parametrize("follows_page", [True, False], ids=["as documented", "without waiting"])
def test_a_failover_to_a_replica_that_is_behind_keeps_one_holder_only_after_waiting_for_it(
    make_proxy, follows_page
):
    def all_name_the_replica():
        question = "SENTINEL", "GET-MASTER-ADDR-BY-NAME", group.service
        return all(int(each.command(*question)[1]) == new.port for each in group.sentinels)

    with LocalSentinel() as group, Redlock(group.url) as client, Redlock(group.url) as rival:
        use_default_periods(group)
        old, new = group.nodes
        link = make_proxy(old)
        new.command("REPLICAOF", "127.0.0.1", link.port)
        old.command("SET", "witness", 1)
        eventually(lambda: new.command("EXISTS", "witness"), 15)
        # The failing case gets a longer delay, so that it fails however slowly the Sentinels act.
        link.down.delay_ms = 1500 if follows_page else HOUR
        lock = client.acquire("job", HOUR)
        assert replication_of(old)["slave0"]["state"] == "online"

        old.command("CLIENT", "PAUSE", 30_000, "WRITE")
        if follows_page:
            wait_for_the_replica(old)
        # `group.failover` would first reconnect the replica without the proxy.
        group.sentinels[0].command("SENTINEL", "FAILOVER", group.service)
        eventually(all_name_the_replica, 20)
        end_the_pause(old, new)

        second = rival.acquire("job", HOUR, wait=0)
        assert lock.held
        assert bool(second) is not follows_page
        assert new.command("GET", "job") == (second or lock).token.encode()


@contextmanager
def failover_script(group, replicas=1, ports=None):
    """Start failover.py, with its constants adapted to servers without TLS and passwords."""
    text = FAILOVER_SCRIPT
    constants = {
        "SERVICE": group.service,
        "SENTINELS": [("127.0.0.1", port) for port in ports or group.sentinels.ports],
        "REPLICAS": replicas,
        "LOGIN": {},
        "TLS": {},
    }
    for name, value in constants.items():
        text, count = re.subn(f"(?m)^{name} = .*", f"{name} = {value!r}", text)
        assert count == 1
    command = [sys.executable, "-c", text]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as script:
        try:
            yield script
        finally:
            script.kill()


def is_paused(server):
    with redis.Redis(port=server.port, socket_timeout=2, retry=None) as connection:
        with suppress(redis.TimeoutError):
            return not connection.set("witness", 1)
        return True


@pytest.mark.extra
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("missing replica", "not begun: {sentinel}: expected 2 replicas"),
        ("no link", "not begun: {replica}: it has no link to the primary"),
        ("stopped replica", "not begun: {replica}: Error"),
        ("hung Sentinel", "not begun: {sentinel}: Timeout"),
        ("stalled Sentinel", "not begun: {sentinel}: it is in TILT mode"),
        ("behind", "no failover: a replica is behind"),
        ("refused", "no failover: NOGOODSLAVE"),
    ],
)
def test_the_failover_script_gives_up_and_leaves_the_primary_writable(make_proxy, fault, message):
    with LocalSentinel() as group:
        old, new = group.nodes
        if fault == "refused":
            new.command("CONFIG", "SET", "replica-priority", 0)
            question = "SENTINEL", "REPLICAS", group.service

            def knows_it():
                (row,) = group.sentinels[0].command(*question)
                return row[row.index(b"slave-priority") + 1] == b"0"

            eventually(knows_it, 20)
        use_default_periods(group)
        if fault == "no link":
            new.command("CONFIG", "SET", "masterauth", "wrong")
            old.command("CLIENT", "KILL", "TYPE", "replica")
            eventually(lambda: replication_of(new)["master_link_status"] == "down")
        elif fault == "stopped replica":
            new.kill()
        elif fault == "hung Sentinel":
            group.sentinels[0].pause()
        elif fault == "stalled Sentinel":
            group.sentinels[0].pause()
            time.sleep(2.5)  # TILT mode begins after a stall of 2 s
            group.sentinels[0].resume()
            eventually(lambda: b"sentinel_tilt:1" in group.sentinels[0].command("INFO"))
        elif fault == "behind":
            link = make_proxy(old)
            new.command("REPLICAOF", "127.0.0.1", link.port)
            old.command("SET", "witness", 1)
            eventually(lambda: new.command("EXISTS", "witness"), 15)
            link.down.delay_ms = HOUR
            old.command("SET", "job", 1)
        sentinel, replica = (("127.0.0.1", each.port) for each in (group.sentinels[0], new))
        message = message.format(sentinel=sentinel, replica=replica)
        with failover_script(group, 2 if fault == "missing replica" else 1) as script:
            assert script.communicate(timeout=30)[1].startswith(message)
        assert script.returncode == 1
        assert not is_paused(old)
        assert fault == "stopped replica" or replication_of(new)["role"] == "slave"
        # While a replica is behind, a pause could make the Sentinels promote it.
        assert (b"client|pause" in old.command("INFO", "commandstats")) <= (fault == "refused")


def prevent_promotion(group, replica):
    """Make a failover last until the test itself promotes the replica."""
    use_default_periods(group)
    for sentinel in group.sentinels:  # or they would begin a failover of their own
        sentinel.command("SENTINEL", "SET", group.service, "down-after-milliseconds", HOUR)
    replica.command("ACL", "SETUSER", "default", "-slaveof")


@pytest.mark.extra
@pytest.mark.parametrize("fault", ["lost reply", "in progress"])
def test_the_failover_script_keeps_writes_paused_if_a_failover_may_have_begun(make_proxy, fault):
    with LocalSentinel() as group:
        old, new = group.nodes
        prevent_promotion(group, new)
        link = make_proxy(group.sentinels[0])

        def begin():
            group.sentinels[0].command("SENTINEL", "FAILOVER", group.service)
            link.up.change = None
            return RESET

        if fault == "in progress":
            begin()
        else:
            link.up.change = lambda data: begin() if b"FAILOVER" in data else data
        with failover_script(group, ports=[link.port, *group.sentinels.ports[1:]]) as script:
            eventually(lambda: script.poll() is not None or is_paused(old), 20)
            assert script.poll() is None
            new.command("REPLICAOF", "NO", "ONE")
            assert script.wait(30) == 0
        assert replication_of(old)["master_port"] == new.port


@pytest.mark.slow
def test_the_failover_script_keeps_writes_paused_until_a_slow_failover_ends():
    with LocalSentinel() as group:
        old, new = group.nodes
        prevent_promotion(group, new)
        with failover_script(group) as script:
            assert script.stderr.readline().startswith("writes are still paused")
            time.sleep(12)  # the first pause has run out
            assert is_paused(old)
            new.command("REPLICAOF", "NO", "ONE")
            assert script.wait(30) == 0
        assert group.primary is new
        assert replication_of(old)["master_port"] == new.port
