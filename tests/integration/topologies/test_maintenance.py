"""The procedures of docs/operations/maintenance.md, under a fleet of idle and busy clients."""

import itertools
import os
import re
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
import redis
from support.command_line import PROGRAM
from support.facades import Tasks, Threads
from support.helpers import Stopwatch, all_have, eventually, values_of

from redlock_fast.compat import redis_lock, redlock_py
from redlock_fast.testing import LocalMasters, LocalSentinel

PAGE = Path(__file__).parents[3] / "docs/operations/maintenance.md"
DEFAULT_TTL = 10_000
WAIT = 5_000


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
        blocks = []
        for api in self.apis * 2:
            blocks.append(api.block(api.client(self.urls).lock(next(self.names), self.ttl)))
            time.sleep(self.ttl / 1000 / 12)  # spread them over one period of renewal
        yield {block.lock.resource: block.lock.token.encode() for block in blocks}
        for block in blocks:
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


@pytest.mark.extra
def test_a_quarantine_is_turned_on_and_awaited_while_other_clients_work(
    masters, make_client, tmp_path
):
    settings = {"quarantine": True, "max_ttl": 2000}
    (tmp_path / "locks.toml").write_text("quarantine = true\nmax_ttl = 2000")
    probe = [*PROGRAM, *re.search("redlock-fast (run .*)", PAGE.read_text())[1].split()]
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
            eventually(lambda: holds_all(group.nodes, leaders))
            old.command("CLIENT", "PAUSE", 30_000, "WRITE")
            new = group.failover()
            fleet.check_idle_clients()
            old.command("REPLICAOF", "127.0.0.1", new.port)
            old.command("CLIENT", "KILL", "TYPE", "normal")
            old.command("CLIENT", "UNPAUSE")
            fleet.check_idle_clients()
            time.sleep(DEFAULT_TTL / 1000)
            fleet.check_idle_clients()
            assert holds_all([new], leaders)
