"""How many connections healthy clients open to real TLS Sentinels and Cluster nodes."""

import time
from contextlib import ExitStack, closing

import pytest
from support.facades import Tasks
from support.helpers import eventually

from redlock_fast import Redlock
from redlock_fast.compat.redis_lock import Lock


@pytest.fixture(params=["sentinel_set", "cluster"])
def deployment(request, monkeypatch):
    monkeypatch.syspath_prepend(request.config.rootpath)
    from bench.harness import deployments  # it downloads a server with TLS if there is none

    with deployments.launching() as launcher:
        made = getattr(deployments, request.param)(launcher, 5000)
        if request.param == "cluster":
            # A replica is listed only after its first write, and a changed table is verified.
            ask = made.servers[0].process.command
            eventually(lambda: all(row[3:] for row in ask("CLUSTER", "SLOTS")), 30)
        yield made


@pytest.mark.slow
@pytest.mark.timing
def test_healthy_clients_open_no_connections(deployment):
    def connections_after(seconds):
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            for client in clients:
                assert client.acquire("native", 10_000).release()
            with Lock(theirs, "drop-in", timeout=10):
                time.sleep(0.1)
        return sum(server.connections() for server in deployment.servers)

    with ExitStack() as stack:
        tasks = stack.enter_context(Tasks())
        theirs = stack.enter_context(deployment.redis_py())
        both = Redlock(deployment.url), tasks.blocking(tasks.module.Redlock(deployment.url))
        clients = [stack.enter_context(closing(each)) for each in both]
        settled = connections_after(6)
        assert connections_after(11) == settled  # two lookups in a Cluster, and ten with Sentinel
