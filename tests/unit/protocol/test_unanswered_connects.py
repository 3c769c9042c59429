"""An unanswered TCP connect starts again, however long the limit for connecting is."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Any

import pytest
from support.world import (
    DOWN,
    GREETING,
    MS,
    READY,
    T0,
    lose,
    make_engine,
    receive,
    set_round,
    take,
)

from redlock_fast._protocol.dial import LookupResult
from redlock_fast._protocol.timeouts import Timeouts

A, B = [(socket.AF_INET, (f"127.0.0.{i}", 7001)) for i in (1, 2)]


class Dialler:
    """Does the reactor's part in connecting to one master, whose name resolves to `places`.

    Attributes:
        sockets: (ms since the start of `run`, address) for each socket that was opened.
    """

    def __init__(self, timeouts: Timeouts, *places: Any) -> None:
        self.engine = make_engine(masters=["redis://m.test:7001"], timeouts=timeouts)
        self.engine.topology.resolve = self._resolve
        self.node = self.engine.topology.nodes[0]
        self.places = places
        self.now = T0
        self.sockets: list[tuple[int, Any]] = []

    def _resolve(self, _request: object) -> LookupResult:
        result = LookupResult()
        result.places, result.done = self.places, True
        return result

    def run(self, for_ms: int, takes_ms: Callable[[Any], float] = lambda _: float("inf")) -> Any:
        """Return the first connection whose TCP connect succeeds; None after `for_ms`."""
        topology, start = self.engine.topology, self.now
        self.sockets, pending = [], {}
        while self.now < start + for_ms * MS:
            self.engine.tick(self.now)
            for spare in (False, True):
                while (connection := topology.to_open(0, spare, True, self.now)) is not None:
                    address = topology.address_for(connection, self.now)
                    self.sockets.append(((self.now - start) // MS, address))
                    pending[spare] = connection, self.now + takes_ms(address) * MS
            for connection, connects_at in pending.values():
                if connection.state != DOWN and self.now >= connects_at:
                    connection.connected(self.now)
                    return connection
            self.now += 10 * MS
        return None

    def serve(self, takes_ms: int = 0) -> None:
        """Connect, and reply to the handshake."""
        assert self.run(5000, lambda _: takes_ms).state == GREETING
        take(self.engine, 0)
        receive(self.engine, 0, b":7\r\n", self.now)
        receive(self.engine, 0, b"-ERR unknown command\r\n", self.now)
        assert self.node.state == READY

    def disconnect(self) -> None:
        lose(self.engine, 0, "closed", "connection closed by the server", self.now)

    def times(self) -> list[int]:
        return [ms for ms, _ in self.sockets]


def patient(*places: Any) -> Dialler:
    """With the timeouts of a drop-in whose client has none."""
    return Dialler(Timeouts.adaptive(None, 60_000), *places)


@pytest.mark.parametrize(
    "timeouts",
    [Timeouts.adaptive(None, 60_000), Timeouts.adaptive(30_000), Timeouts.fixed(50, 30_000)],
    ids=["drop-in", "connect_timeout", "both timeouts"],
)
def test_a_reconnect_starts_again_every_two_seconds_and_counts_no_failure(timeouts) -> None:
    dialler = Dialler(timeouts, A)
    dialler.serve()
    dialler.disconnect()
    assert dialler.run(15_000) is None
    assert dialler.times() == [0, 2000, 4000, 6000, 10_000, 12_000, 14_000]
    assert dialler.node.counts.errors == {"closed": 1}


def test_a_call_waits_through_the_restarts_until_the_limit_for_connecting() -> None:
    dialler = Dialler(Timeouts.adaptive(9000), A)
    round = set_round(1, ttl_ms=10_000)
    dialler.engine.start(round, T0)
    dialler.run(9000)
    assert (dialler.times(), round.ended) == ([0, 4000, 6000, 8000], False)
    dialler.run(10)
    assert round.ended
    assert dialler.node.health.cause == "the connect took longer than 9000 ms"


@pytest.mark.parametrize(
    "timeouts", [Timeouts.adaptive(), Timeouts.adaptive(None, 60_000)], ids=["native", "drop-in"]
)
def test_a_spare_connects_again_just_after_six_seconds_of_silence(timeouts) -> None:
    dialler = Dialler(timeouts, A)
    dialler.serve()
    dialler.engine.start(set_round(1, ttl_ms=10_000), dialler.now)
    take(dialler.engine, 0)
    dialler.engine.sent(dialler.now)
    dialler.run(6500)
    assert dialler.times() == [600, 2500, 4400, 6300]


def test_each_address_is_tried_and_then_the_name_is_looked_up_again() -> None:
    dialler = patient(A, B)
    dialler.serve()
    dialler.disconnect()
    dialler.run(3000)
    assert dialler.sockets == [(0, A), (2000, B)]
    dialler.places = (B,)  # as after a failover
    assert dialler.run(2000, lambda _: 0).address == B
    assert dialler.sockets == [(1000, B)]


def test_a_server_that_always_takes_seconds_to_connect_gets_one_socket() -> None:
    dialler = patient(A)
    for _ in range(3):
        dialler.serve(3500)
        assert dialler.times() == [0]
        dialler.disconnect()
        dialler.now += 1000 * MS


def test_a_server_that_has_become_slow_to_connect_is_still_reached() -> None:
    dialler = patient(A)
    dialler.serve()
    dialler.disconnect()
    assert dialler.run(10_000, lambda _: 3500) is not None
    assert dialler.times() == [0, 2000, 4000, 6000]
