"""Run many clients through healthy and faulty phases, and print their metrics as JSON.

    python tests/tools/regressions/fleet.py zones ../old/src < /dev/null

The code for servers, proxies and clocks comes from this tree. Only the client processes
(`members.py`) import the given build. Each client uses its own host names for the servers, so that
log records can be attributed to it.
"""

import asyncio
import json
import logging
import math
import os
import re
import socket
import sys
import threading
import time
from collections import Counter, defaultdict
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

import uvloop

sys.path.insert(1, str(Path(__file__).resolve().parents[2]))

from support.fakes import Net, Proxy
from tools.soak import logs
from tools.soak.run import CALM_S, CLIENTS, LONGEST_S, Soak
from tools.soak.topologies import DURABLE, Topology

from redlock_fast.testing import LocalMasters

WAITS = (0, None, 500)
# The duration of each phase, in seconds. "start" is not compared between builds. Each outage is
# long enough to include a renewal.
PHASES = {
    "start": 3,
    "healthy": 6,
    "pauses": 5,
    "read-only": 5,
    "writable": 7,
    "dead": 5,
    "back": CALM_S + 1,
}
# Extra phases for setups with three servers, where a quorum remains while one hangs.
HUNG_PHASES = {"hung": 5, "resumed": 3}
PAUSES, PAUSE_S = 4, 0.3
SLOW_S = 0.025  # an uncontended acquire is slow if it exceeds a quorum's round trip by this much
LONGEST_DELAY_S = 0.1  # delays are capped at this, so that one stall cannot dominate the mean
# The cap on the duration of a contended call with wait=0, which may take several round trips.
LONGEST_TRY_S = 0.5
LEFT_S = 2.5  # an uncontended lock's key that is older than this counts as leaked
HANDSHAKE_S = 0.01
COMMAND = re.compile(rb"(?:^|\r\n)\*\d+\r\n")


class Client(NamedTuple):
    process: int  # an index into the soak's `CLIENTS`: 0 for threads, 1 for asyncio
    style: str  # the name of a class in `members.py`
    zone: int
    wait: int | None
    pause_s: float  # the pause between uncontended calls; much less would saturate two cores
    workers: int  # 1, or 2 if the client also takes contended locks

    def __str__(self):
        style = "Redlock" if self.style == "Member" else self.style
        return f"{style}, {CLIENTS[self.process]}"


class Scene(Topology):
    """Servers behind proxies that count connections and commands. Faults hit the last server."""

    round_trips_ms: tuple[tuple[int, ...], ...]  # from each zone to each server
    proxy = Proxy
    phases = PHASES

    def start(self, stack):
        self.nodes = stack.enter_context(LocalMasters(len(self.round_trips_ms[0]), args=DURABLE))
        self.urls = self.nodes.urls
        self.net, self.commands = Net(), Counter()
        stack.callback(self.net.close)
        self.paths = [
            list(map(self.path_to, self.nodes, row, strict=False)) for row in self.round_trips_ms
        ]
        # The read-only phase needs an address for REPLICAOF. This port refuses all connections.
        self.no_primary = stack.enter_context(socket.socket())
        self.no_primary.bind(("127.0.0.1", 0))

    def path_to(self, node, round_trip_ms):
        proxy = self.proxy(self.net, node)
        proxy.up.delay_ms, proxy.up.change = round_trip_ms, self.count_commands
        return proxy

    def count_commands(self, data):
        for command in COMMAND.split(data)[1:]:
            self.commands["free" if b"free:" in command else "other"] += 1
        return data

    def totals(self):
        accepted = sum(proxy.accepted for row in self.paths for proxy in row)
        return Counter(dict(self.commands), connections=accepted)

    def urls_of(self, name, zone):
        ports = [proxy.port for proxy in self.paths[zone]]
        return [f"redis://host{i}-{name}.wild.example:{port}" for i, port in enumerate(ports)]

    def quorum_s(self, zone):
        return sorted(self.round_trips_ms[zone])[len(self.nodes) // 2] / 1000

    def act(self, phase, seconds, trouble):
        last = len(self.nodes) - 1
        server = self.nodes[last]
        if phase == "pauses":
            for _ in range(PAUSES):
                with trouble():
                    server.pause()
                    time.sleep(PAUSE_S)
                    server.resume()
                time.sleep(seconds / PAUSES - PAUSE_S)
        elif phase == "hung":
            with trouble():
                server.pause()
                time.sleep(seconds)
                server.resume()
        elif phase == "read-only":
            with trouble():
                server.command("REPLICAOF", *self.no_primary.getsockname())
                self.stay_away([last], seconds)
                server.command("REPLICAOF", "NO", "ONE")
        elif phase == "dead":
            with trouble():
                server.kill()
                self.stay_away([last], seconds)
                server.restart(keep_data=True)
        else:
            time.sleep(seconds)


class Zones(Scene):
    """Three zones, each with a server and clients. The third is far from the others."""

    round_trips_ms = ((0, 4, 40), (4, 0, 40), (40, 40, 0))
    phases = MappingProxyType({**PHASES, **HUNG_PHASES})

    def clients(self):
        for process, zone, wait in product((0, 1), range(3), WAITS):
            yield Client(process, "Member", zone, wait, 1, 1 + (zone != process))
        dropins = (
            (0, "RedlockPy"),
            (0, "Glasslion"),
            (0, "Pottery"),
            (1, "Pottery"),
            (1, "Aioredlock"),
        )
        for i, (process, style) in enumerate(dropins):
            for j, wait in enumerate(WAITS):
                yield Client(process, style, (i + j) % 3, wait, 1, 1 + (j == i % 3))
        for process, zone in product((0, 1), (0, 1)):
            yield Client(process, "Leader", zone, None, 0.5, 1)


class Few(Zones):
    """Like `Zones`, with only two busy clients.

    With many clients, the load of their reconnects would delay calls on both builds, and hide a
    delay that only one build has.
    """

    phases = MappingProxyType({"start": 2, "healthy": 3, "read-only": 4, "writable": 2})

    def clients(self):
        for process in 0, 1:
            yield Client(process, "Member", process, None, 0.05, 1)


class Jobs(Scene):
    """Two clients try the same lock at the same moment, and each gets its nearest server's vote."""

    round_trips_ms = ((0, 4, 4), (4, 0, 4), (4, 4, 0))
    phases = MappingProxyType({"start": 2, "healthy": 3, **HUNG_PHASES})

    def clients(self):
        for process in 0, 1:
            yield Client(process, "Scheduler", process, 0, 0.25, 1)


class BusyProxy(Proxy):
    """Like a TLS tunnel with one thread, it relays nothing while it computes a handshake."""

    handshake_s = 0

    async def _receive(self, reader, writer):
        time.sleep(self.handshake_s)
        return reader, writer


class Tunnel(Scene):
    """About a hundred clients behind one proxy."""

    round_trips_ms = ((2,),)
    proxy = BusyProxy

    def act(self, phase, seconds, trouble):
        # Make handshakes slow only in these phases. During an outage every call reconnects, which
        # would give the proxy a backlog of unpredictable length.
        self.paths[0][0].handshake_s = HANDSHAKE_S * (phase in ("healthy", "pauses"))
        super().act(phase, seconds, trouble)

    def clients(self):
        for process, wait, i in product((0, 1), (*WAITS, 500, 500), range(9)):
            contends = i < (6 if wait is None else 1)
            yield Client(process, "Member", 0, wait, 0.7 if wait else 1.2, 1 + contends)
        dropins = (0, "RedisPy"), (1, "RedisPy"), (0, "PythonRedisLock")
        for (process, style), wait in product(dropins, WAITS):
            yield Client(process, style, 0, wait, 1, 2)


SCENES = {"few": Few, "jobs": Jobs, "zones": Zones, "proxy": Tunnel}


def wait_for_other_build():
    """Report "ready" and wait for EOF on stdin, so that both builds start their phases together."""
    print("ready", flush=True)
    sys.stdin.read()


class Fleet(Soak):
    processes = 2
    # A client may log a healthy master as failing only if the test machine froze for longer than
    # this. With the default ttl, a client should wait much longer for a reply before it logs that.
    stall_s = 0.5

    def __init__(self, scene, library):
        self.library = library
        self.roster = {f"c{i}": client for i, client in enumerate(scene.clients())}
        self.ends = {}  # when each phase ended
        self.figures = defaultdict(Counter)  # the counts of each phase
        self.examples = {}
        super().__init__(scene, seed=0)

    def start(self, i):
        roster = [
            (client.style, name, self.topology.urls_of(name, client.zone), *client[-3:])
            for name, client in self.roster.items()
            if client.process == i
        ]
        program = Path(__file__).with_name("members.py")
        env = {**os.environ, "PYTHONPATH": self.library}
        return self.spawn(program, json.dumps([self.path, i, self.stall_s, roster]), env=env)

    def run(self):
        watcher = threading.Thread(target=self.guarded, args=(self.watch_masters,))
        watcher.start()
        try:
            with self.trouble():  # the load of all clients connecting at once may cause failures
                self.wait_for_clients()
                wait_for_other_build()
            for phase, seconds in self.topology.phases.items():
                if all(client.poll() is None for client in self.clients):
                    self.run_phase(phase, seconds)
        finally:
            self.end_clients()
            self.clients_ended.set()
            watcher.join()
        self.figures["closed"]["keys left"] = sum(len(node.keys()) for node in self.masters)

    def run_phase(self, phase, seconds):
        before = self.topology.totals()
        self.topology.act(phase, seconds, self.trouble)
        self.ends[phase] = now = time.monotonic()
        figures = self.figures[phase] = self.topology.totals() - before
        figures["threads"] = sum(len(os.listdir(f"/proc/{c.pid}/task")) for c in self.clients)
        figures["threads"] -= sum(c.workers for c in self.roster.values() if c.process == 0)
        keys = [key for node in self.masters for key in node.command("KEYS", "*free:*")]
        births = (float(key.partition(b"free:")[2].partition(b":")[0]) for key in keys)
        figures["keys left"] = sum(at < now - LEFT_S for at in births)

    def add(self, at, figure, example, amount=1):
        phase = next((phase for phase, end in self.ends.items() if at < end), "closed")
        self.figures[phase][figure] += amount
        self.examples.setdefault(f"{phase}/{figure}", example)

    def count_calls(self, client, calls):
        for is_shared, start, seconds, outcome in calls:
            text = f"{client}, wait={client.wait}, after {seconds:.3f} s: {outcome[:200]}"
            delay_s = seconds - self.topology.quorum_s(client.zone)
            is_free_grant = not is_shared and outcome == "ok"
            is_try = is_shared and client.wait == 0
            counted = {
                "calls": True,
                "contended calls": is_shared,
                "free calls": not is_shared,
                "free grants": is_free_grant,
                "delay": is_free_grant and 1000 * min(delay_s, LONGEST_DELAY_S),
                "slow calls": is_free_grant and delay_s > SLOW_S,
                "tries": is_try,
                "try time": is_try and 1000 * min(seconds, LONGEST_TRY_S),
                "refusals": is_shared and outcome == "refused",
                "failed calls": outcome != "ok" and not (is_shared and outcome == "refused"),
            }
            for figure in filter(counted.get, counted):
                self.add(start, figure, text, counted[figure])

    def count_warnings(self, records):
        """Count warnings, except each client's first one about an outage, which is required."""
        logged = set()
        for record in (record for record in records if record.level >= logging.WARNING):
            due = {
                (record.master, start)
                for host, start, end in self.topology.outages
                if record.master.startswith(host) and start <= record.at <= end
            }
            # The library logs the warning below at most once a minute, so the phase in which it
            # appears depends on chance. Always count it in the final phase.
            is_limited = "released, but not confirmed" in record.text
            if due <= logged:
                self.add(math.inf if is_limited else record.at, "warnings", record.text)
            logged |= due

    def report(self):
        """Return the figures by phase, the wrong or missing log records, and any fatal errors."""
        if overlaps := self.board.counts()["overlaps"]:
            self.breaches.append(f"{overlaps} times two holders")
        if complaints := self.complaints.read_text():
            self.breaches.append(f"clients complained: {complaints[:4000]}")
        self.history.outages += self.topology.outages
        untruths = defaultdict(list)
        for i in (i for i, client in enumerate(self.clients) if client.returncode == 0):
            report = json.loads(Path(f"{self.path}.{i}").read_text())
            self.count_warnings(map(logs.Record._make, report["records"]))
            for name, (witness, calls) in report["members"].items():
                client = self.roster[name]
                self.count_calls(client, calls)
                for what, at, text in logs.findings(self.history, logs.Witness(*witness)):
                    self.add(at, "log errors", text)
                    who = "leaders" if client.style == "Leader" else "callers"
                    untruths[f"{what} of {who}"].append(f"{client}, zone {client.zone}: {text}")
        self.figures.pop("start", None)
        return {
            "figures": self.figures,
            "examples": self.examples,
            "untruths": untruths,
            "breaches": self.breaches,
        }


def main(scene, library):
    asyncio.new_event_loop = (
        uvloop.new_event_loop
    )  # uvloop halves the CPU time of the proxies in `Net`
    with ExitStack() as stack:
        fleet = Fleet(SCENES[scene](stack, LONGEST_S), library)
        fleet.run()
        json.dump(fleet.report(), sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
