"""Every feature on a plain server, a Sentinel set and a Cluster."""

import json
import subprocess
import sys
from contextlib import ExitStack

import prometheus_client
import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from support.command_line import PROGRAM
from support.dropins import SEVERAL, SINGLE, scene_of
from support.helpers import HOUR, are_clean, eventually, pair

from redlock_fast import NotAcquired
from redlock_fast.__main__ import main
from redlock_fast.contrib.opentelemetry import instrument
from redlock_fast.contrib.prometheus import Collector
from redlock_fast.testing import LocalCluster, LocalMasters, LocalSentinel

pytestmark = pytest.mark.extra


class Topology:
    """A running plain server, Sentinel set or Cluster. `nodes` are its data servers."""

    def __init__(self, name, stack):
        self.name = name
        if name == "plain":
            self.nodes = stack.enter_context(LocalMasters(1))
            self.url = self.nodes[0].url
            return
        cluster = LocalCluster(3, args=["--cluster-node-timeout", "60000"])
        self.servers = stack.enter_context(cluster if name == "cluster" else LocalSentinel(0))
        self.nodes, self.url = self.servers.nodes, self.servers.url

    def client_of(self, library):
        """A client of redis-py, sync or asyncio."""
        if self.name == "sentinel":
            seeds = [("127.0.0.1", port) for port in self.servers.sentinels.ports]
            return library.Sentinel(seeds).master_for(self.servers.service)
        kind = library.RedisCluster if self.name == "cluster" else library.Redis
        return kind(host="127.0.0.1", port=self.nodes[0].port)


@pytest.fixture(scope="module", params=["plain", "sentinel", "cluster"])
def running(request):
    with ExitStack() as stack:
        yield Topology(request.param, stack)


@pytest.fixture
def topology(running):
    yield running
    running.nodes.flush_all()


KINDS = {
    "plain": lambda client, **wait: client.lock("res", **wait),
    "fair": lambda client, **wait: client.lock("res", fair=True, **wait),
    "reentrant": lambda client, **wait: client.lock("res", reentrant=True, **wait),
    "write": lambda client, **wait: client.write_lock("res", **wait),
    "semaphore": lambda client, **wait: client.semaphore("res", 1, **wait),
    "group": lambda client, **wait: client.lock_all(["res", "b", "c", "d"], **wait),
    "read": lambda client, **wait: client.read_lock("res", **wait),
}


@pytest.mark.parametrize("kind", KINDS)
def test_each_lock_kind_excludes_a_rival_until_release_on_each_topology(topology, api, kind):
    client, rival = api.client([topology]), api.client([topology])
    excluded = KINDS["write" if kind == "read" else kind]
    holder = api.block(KINDS[kind](client, wait=5000))
    assert api.call(holder.lock.extend)
    with pytest.raises(NotAcquired):
        api.call(api.within, excluded(rival, wait=30), pytest.fail)
    waiter = api.block(excluded(rival, wait=20_000))
    holder.leave()
    assert waiter.lock
    waiter.leave()
    eventually(lambda: are_clean(topology.nodes))


def test_detach_and_adopt_transfer_a_lock_on_each_topology(topology, api):
    giver, taker = api.client([topology]), api.client([topology])
    lock = api.call(giver.acquire, "res", HOUR)
    assert api.call(lock.extend)
    block = api.block(taker.adopted_lock("res", api.call(lock.detach), HOUR))
    assert block.lock.held
    assert not api.call(giver.acquire, "res", HOUR, wait=0)
    assert api.call(block.lock.release)
    block.leave()
    eventually(lambda: are_clean(topology.nodes))


def test_spans_and_prometheus_metrics_are_exported_on_each_topology(topology, make_client):
    clients = {"locks": make_client([topology])}
    spans, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(spans))
    instrument(clients, tracer_provider=provider)
    registry = prometheus_client.CollectorRegistry()
    registry.register(Collector(clients))
    pair(clients["locks"])
    acquire, _ = eventually(lambda: len(found := spans.get_finished_spans()) == 2 and found)
    expected = "127.0.0.1" if topology.name == "plain" else None
    assert acquire.attributes.get("server.address") == expected
    address = clients["locks"].stats()["masters"][0]["address"]
    assert f'"{address}"' in prometheus_client.generate_latest(registry).decode()


def test_the_cli_commands_work_on_each_topology(
    topology, make_client, monkeypatch, capsys, tmp_path
):
    def run(*words):
        monkeypatch.setattr(sys, "argv", ["redlock-fast", *words])
        return main(), capsys.readouterr().out

    monkeypatch.setenv("REDLOCK_MASTERS", topology.url)
    lock = make_client([topology]).acquire("res", HOUR)
    assert json.loads(run("status", "res", "--json")[1])["token"] == lock.token[:6]
    (tmp_path / "token").write_text(lock.token)
    with (tmp_path / "token").open() as file:
        assert run("release", "res", "--token-fd", str(file.fileno()))[0] == 0
    assert run("masters")[0] == 0
    assert ("quarantine=True" in run("doctor")[1]) == (topology.name != "cluster")
    subprocess.run([*PROGRAM, "run", "res", "--", "true"], check=True, timeout=60)


@pytest.mark.parametrize("kind", SINGLE + SEVERAL)
# redis-py leaves its connections to the Sentinels open.
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_each_drop_in_excludes_a_rival_until_release_on_each_topology(topology, kind):
    with scene_of(kind) as scene:
        scene.clients.append(scene.call(lambda: [topology.client_of(kind.library)])[0])
        holder, rival = (scene.subject(scene.clients[0]) for _ in range(2))
        assert holder.acquire()
        assert not rival.acquire()
        if "extend" in kind.verbs:
            holder.extend()
        holder.release()
        assert rival.acquire()
        rival.release()
