"""An engine on a Sentinel set, whose lookups and clock the test controls."""

import socket

from support.world import (
    MS,
    OURS,
    READY,
    T0,
    connection_of,
    info,
    make_engine,
    one_round,
    receive,
    take,
    verbs,
)

from redlock_fast._protocol.connection.dial import LookupResult

OLD, NEW = ("127.0.0.1", 7001), ("127.0.0.1", 7002)


class SentinelSet:
    """An engine whose only master is a Sentinel set. It is connected to `OLD`, in epoch 5.

    Attributes:
        found: the attributes of the next lookups' results.
        lookups: (request, result) of each lookup after the first.
    """

    def __init__(self, seeds=3, quarantine=None, timeouts=None, url=None):
        hosts = ",".join(f"127.0.0.1:{26379 + i}" for i in range(seeds))
        self.now = T0
        self.found = {"endpoint": OLD, "epoch": 5, "done": True}
        self.lookups = []
        self.engine = make_engine(
            masters=[url or f"redis+sentinel://{hosts}/locks"],
            patience_ms=60_000,
            quarantine=quarantine,
            timeouts=timeouts,
        )
        self.engine.topology.resolve, self.engine.warming = self._look_up, True
        self.connect()
        self.lookups.clear()

    def _look_up(self, request):
        result = LookupResult()
        for name, value in self.found.items():
            setattr(result, name, value)
        result.places = () if result.outcome else ((socket.AF_INET, result.endpoint),)
        self.lookups.append((request, result))
        return result

    def connect(self):
        connection = self.engine.topology.nodes[0].connect(False, self.now)
        self.engine.topology.address_for(connection, self.now)
        connection.connected(self.now)
        for reply in b":7\r\n", info("run"), OURS:
            if connection.state != READY and take(self.engine, 0):
                receive(self.engine, 0, reply, self.now)
        assert connection.state == READY

    def wait(self, ms, **found):
        """Advance the clock. The first tick may begin a lookup, and the second applies it."""
        self.found |= found
        self.now += ms * MS
        self.engine.tick(self.now)
        self.engine.tick(self.now)

    def sends(self, kind):
        """Return whether such a command is sent now. It gets no reply."""
        self.engine.start(round := one_round(kind), self.now)
        self.engine.finish(round)
        return bool(verbs(take(self.engine, 0)))

    @property
    def is_connected(self):
        return connection_of(self.engine, 0) is not None
