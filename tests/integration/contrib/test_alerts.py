"""The manual's alerts and dashboard, evaluated by Prometheus on the metrics of real clients.

All services run side by side. Each has a server of its own, so that an alert belongs to one of
them whether it names a client or a server.
"""

import asyncio
import json
import math
import re
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
from prometheus_client import CollectorRegistry, start_http_server
from support.helpers import eventually
from support.prometheus import prometheus

from redlock_fast import LockLost, NoQuorum
from redlock_fast.asyncio import Redlock
from redlock_fast.contrib.prometheus import Collector
from redlock_fast.testing import LocalMaster, LocalMasters

DOCS = Path(__file__).resolve().parents[3] / "docs"
# The rules' durations are shortened, and keep their order. The clients have their defaults.
SHORTENED = {"1m": "5s", "2m": "10s", "5m": "15s", "10m": "20s", "30m": "25s"}
# A false alarm has this long to show. On a busy machine, a true one may take until the limit.
WATCH_S = 50
LIMIT_S = 100


# -- what the services do, over and over ---------------------------------------------------------


async def job(client, name="job", hold_s=0, pause_s=0.3, **options):
    async with client.lock(name, **options):
        await asyncio.sleep(hold_s)
    await asyncio.sleep(pause_s)


long_job = partial(job, name="long", hold_s=5)
rare_job = partial(job, pause_s=12)
endless_job = partial(job, name="endless", hold_s=math.inf, wait=math.inf)
queued_job = partial(job, hold_s=1, pause_s=0, wait=math.inf)


async def monitor(client):
    await client.locked("monitor")
    await asyncio.sleep(1)


async def late_extension(client):
    async with client.lock("late", renew=False) as lock:
        await asyncio.sleep(8.2)
        await lock.extend(10_000)


async def repeat(work, client):
    while True:
        with suppress(NoQuorum, LockLost):
            await work(client)
        await asyncio.sleep(0.05)


# -- the services --------------------------------------------------------------------------------


class Service(NamedTuple):
    """A client's tasks, the alerts that must fire for it, and what happens to its own server."""

    tasks: list[Callable]
    alerts: str = ""
    event: Callable | None = None
    has_three_servers: bool = False


def command(text):
    return lambda server: server.command(*text.split())


KILL, PAUSE = LocalMaster.kill, LocalMaster.pause
IDLE_TIMEOUT = command("CONFIG SET timeout 1")
DEAD = "LockServerDown LockServerErrors"
SERVICES = {
    "unused": Service([]),
    "short jobs": Service([job], has_three_servers=True),
    "long jobs": Service([job, long_job]),
    "short queue": Service([queued_job] * 5),
    "brief stall": Service([partial(job, pause_s=0)], event=command("CLIENT PAUSE 200")),
    "idle timeout": Service([rare_job], event=IDLE_TIMEOUT),
    "idle timeout of a third": Service([rare_job], event=IDLE_TIMEOUT, has_three_servers=True),
    "deleted key": Service([long_job], "LockLost", command("FLUSHALL")),
    "late extension": Service([late_extension], "LocksRenewedLate"),
    "long queue": Service([queued_job] * 15, "LocksWaitedFor"),
    "hung holder": Service([endless_job], "LockHeldLong"),
    "hung holder beside short jobs": Service([endless_job, job], "LockHeldLong"),
    "outage": Service([job], f"{DEAD} LocksWithoutQuorum", KILL),
    "outage, monitored": Service([monitor], f"{DEAD} LocksWithoutQuorum", KILL),
    "outage, waited out": Service([partial(job, wait=math.inf)], DEAD, KILL),
    "dead third": Service([job], DEAD, KILL, has_three_servers=True),
    "dead third, monitored": Service([monitor], DEAD, KILL, has_three_servers=True),
    "dead third, rarely used": Service(
        [rare_job], "LockServerErrors", KILL, has_three_servers=True
    ),
    "hung third": Service([job], "LockServerDown", PAUSE, has_three_servers=True),
    "full third": Service(
        [job], "LockServerErrors", command("CONFIG SET maxmemory 1"), has_three_servers=True
    ),
    # It only renews. Its name excludes it from `LockHeldLong`, but from no other rule.
    "leader": Service([endless_job], DEAD, KILL, has_three_servers=True),
}
EXPECTED = {(name, alert) for name, each in SERVICES.items() for alert in each.alerts.split()}
# These are true as well, but depend on when the client gives up a connection or opens the next.
ALLOWED = {("hung third", "LockServerErrors"), ("dead third, rarely used", "LockServerDown")}


def shortened_rules():
    rules = (DOCS / "examples/alerts.yml").read_text()
    return re.sub(r"\b\d+m\b", lambda duration: SHORTENED[duration[0]], rules)


def test_every_alert_has_a_service_with_its_fault():
    assert set(re.findall(r"alert: (\w+)", shortened_rules())) == {alert for _, alert in EXPECTED}


def test_the_manual_explains_every_alert():
    explained = re.findall(r"(?m)^\| `(\w+)` \|", (DOCS / "operations/monitoring.md").read_text())
    assert explained == re.findall(r"alert: (\w+)", shortened_rules())


@pytest.mark.slow
def test_each_alert_fires_for_its_fault_and_none_for_a_healthy_service(tmp_path):
    with LocalMasters(2) as shared, LocalMasters(len(SERVICES)) as own:
        asyncio.run(run_services(shared, dict(zip(SERVICES, own, strict=True)), tmp_path))


async def run_services(shared, servers, folder):
    async with AsyncExitStack() as stack:
        clients = {}
        for name, service in SERVICES.items():
            others = shared.urls if service.has_three_servers else []
            client = Redlock([servers[name].url, *others], prefix=name)
            clients[name] = await stack.enter_async_context(client)

        registry = CollectorRegistry()
        registry.register(Collector(clients))
        exporter, thread = start_http_server(0, "127.0.0.1", registry)
        stack.enter_context(exporter)
        stack.callback(thread.join)
        stack.callback(exporter.shutdown)
        query = stack.enter_context(prometheus(folder, shortened_rules(), exporter.server_port))

        group = await stack.enter_async_context(asyncio.TaskGroup())
        for name, service in SERVICES.items():
            for work in service.tasks:
                stack.callback(group.create_task(repeat(work, clients[name])).cancel)
        await asyncio.to_thread(check_alerts, query, servers)
        await asyncio.to_thread(check_dashboard, query, servers)


def check_alerts(query, servers):
    eventually(lambda: servers["deleted key"].command("DBSIZE"))
    for name, service in SERVICES.items():
        if service.event:
            service.event(servers[name])
    names = {server.address: name for name, server in servers.items()}

    def fired():
        return {
            (labels.get("client") or names.get(labels["master"]), labels["alertname"])
            for labels in query('ALERTS{alertstate="firing"}[1h]')
        }

    deadline = time.monotonic() + LIMIT_S
    time.sleep(WATCH_S)
    while EXPECTED - fired() and time.monotonic() < deadline:
        time.sleep(1)
    assert fired() - ALLOWED == EXPECTED


def check_dashboard(query, servers):
    text = (DOCS / "examples/grafana.json").read_text()
    text = text.replace("$client", ".*").replace("$__rate_interval", SHORTENED["1m"])
    panels = {panel["title"]: panel["targets"] for panel in json.loads(text)["panels"]}
    for title, targets in panels.items():
        for target in targets:
            assert query(f"({target['expr']})[30s:1s]"), f"{title} shows nothing"

    (servers_up,) = panels["Servers up"]
    down = query(f"max_over_time(({servers_up['expr']})[20s:1s]) == 0")
    failed = [name for name, service in SERVICES.items() if service.event in (KILL, PAUSE)]
    assert {labels["master"] for labels in down} == {servers[name].address for name in failed}
    # A client that is idle for most of the time leaves gaps, instead of showing an outage.
    with_gaps = query(f"count_over_time(({servers_up['expr']})[30s:1s]) < 20")
    assert {"master": servers["idle timeout"].address} in with_gaps
