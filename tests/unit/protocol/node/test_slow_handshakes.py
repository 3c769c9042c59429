"""When a silent TLS handshake gets a probe or a spare, and when it ends (rule 6)."""

import socket
import ssl
from contextlib import suppress

import pytest
from support.world import (
    EXTEND,
    MS,
    RELEASE,
    T0,
    begin_dial,
    connection_of,
    due,
    lose,
    make_engine,
    opened,
    receive,
    take,
)

from redlock_fast._protocol.connection.dial import LookupResult
from redlock_fast._protocol.connection.probe import probe_hello
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.timeouts import Timeouts
from redlock_fast._protocol.wire.commands import LEAVE

PROBE = probe_hello("127.0.0.1")


def dial(engine, now, spare=False):
    """Make a TCP connect that ends at `now`. It takes 1 ns, which is then the round trip."""
    found, locator = LookupResult(), engine.topology.nodes[0].locator
    found.places, found.done = ((socket.AF_INET, ("127.0.0.1", 7001)),), True
    begin_dial(engine, 0, now, spare)
    locator.set_lookup(found, now)
    assert connection_of(engine, 0, spare).next_address(locator, now - 1)
    opened(engine, 0, now, spare)


def begin(engine, client, now):
    """Start the round of a client that is "extending" or "releasing"; none if it is "idle"."""
    if client == "not waiting":  # for its release, as with `confirm_release=False`
        engine.clean_up(Round(RELEASE, 1, [b"k"], [b"t"], -1))
        engine.do_deferred()
    elif client != "idle":
        command, ttl_ms = (EXTEND, 60_000) if client == "extending" else (RELEASE, -1)
        engine.start(round := Round(command, 1, [b"k"], [b"t"], ttl_ms), now)
        engine.finish(round)


def engine_in_handshake(certs, client):
    engine = make_engine(masters=[certs.url(7001)], timeouts=Timeouts.adaptive())
    begin(engine, client, T0)
    dial(engine, T0)
    return engine


def finish_tls(engine, certs, now):
    """Complete the TLS handshake at `now`, and leave the login unanswered."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = certs.server_context().wrap_bio(incoming, outgoing, server_side=True)
    incoming.write(take(engine, 0))
    with suppress(ssl.SSLWantReadError):
        server.do_handshake()
    receive(engine, 0, outgoing.read(), now)
    assert take(engine, 0)


def watch(engine, start, answer_ms=None, at_each_step=lambda ms, now: None):
    """Return the ms of each probe, and of the first spare or else the end of the connection.

    The server answers each probe after `answer_ms`, or never.
    """
    silent, probes = connection_of(engine, 0), []
    for ms in range(0, 40_000, 10):
        engine.tick(now := start + ms * MS)
        at_each_step(ms, now)
        if connection_of(engine, 0) is not silent:
            return probes, "ended", ms
        if connection_of(engine, 0, spare=True) is None and due(engine, now, spare=True):
            dial(engine, now, spare=True)
            if take(engine, 0, spare=True) != PROBE:
                return probes, "spare", ms
            probes.append(ms)
        if connection_of(engine, 0, spare=True) and ms - probes[-1] == answer_ms:
            lose(engine, 0, "closed", "rejected", now, spare=True)
    raise AssertionError("the handshake never ends")


def test_a_handshake_whose_probes_go_unanswered_gets_no_spare_and_lasts_30_seconds(certs):
    probes, *end = watch(engine_in_handshake(certs, "idle"), T0)
    assert probes == list(range(450, 30_000, 1000))
    assert end == ["ended", 30_000]


@pytest.mark.parametrize(
    ("command", "asked", "limit_ms"),
    [(RELEASE, 0b01, 10_000), (RELEASE, 0b10, 30_000), (LEAVE, 0b01, 30_000)],
    ids=["its own release", "another server's release", "leaving a wait queue"],
)
def test_only_a_release_on_that_server_shortens_a_handshake(certs, command, asked, limit_ms):
    engine = make_engine(masters=[certs.url(7001), certs.url(7002)], timeouts=Timeouts.adaptive())
    engine.start(round := Round(command, 2, [b"k"], [b"t"], -1, asked), T0)
    engine.finish(round)
    dial(engine, T0)
    for ms, is_open in (limit_ms - 10, True), (limit_ms, False):
        engine.tick(T0 + ms * MS)
        assert (connection_of(engine, 0) is not None) == is_open


def test_a_handshake_right_after_the_clock_has_started_lasts_30_seconds(certs):
    dial(engine := make_engine(masters=[certs.url(7001)], timeouts=Timeouts.adaptive()), 1000 * MS)
    assert watch(engine, 1000 * MS)[1:] == ("ended", 30_000)


def test_a_client_that_extends_locks_opens_a_spare_after_five_unanswered_probes(certs):
    probes, *end = watch(engine_in_handshake(certs, "extending"), T0)
    assert (len(probes), end) == (5, ["spare", 5450])


def test_the_handshake_of_a_client_that_extends_locks_lasts_10_seconds(certs):
    engine = engine_in_handshake(certs, "extending")
    for ms, is_open in (9990, True), (10_000, False):
        engine.tick(T0 + ms * MS)
        assert (connection_of(engine, 0) is not None) == is_open


def test_a_client_notices_a_distant_server_behind_a_near_balancer(certs):
    _, end, ms = watch(engine_in_handshake(certs, "idle"), T0, answer_ms=300)
    assert end == "spare"
    assert ms < 11_000


@pytest.mark.parametrize(
    ("tls_ms", "client", "delay_ms"),
    [
        (10, "idle", 150),
        (200, "idle", 2400),
        (1900, "idle", 6000),
        (200, "extending", 150),
        (200, "releasing", 150),
    ],
)
def test_after_a_slow_tls_handshake_only_an_idle_client_delays_its_spare(
    certs, tls_ms, client, delay_ms
):
    engine = engine_in_handshake(certs, client)
    finish_tls(engine, certs, now := T0 + tls_ms * MS)
    (probe_ms,), end, ms = watch(engine, now, answer_ms=0)
    assert end == "spare"
    assert ms - probe_ms == pytest.approx(delay_ms, abs=20)


@pytest.mark.parametrize("client", ["extending", "releasing", "not waiting"])
def test_an_extension_or_a_release_ends_the_delay_of_a_spare(certs, client):
    engine = engine_in_handshake(certs, "idle")
    finish_tls(engine, certs, start := T0 + 200 * MS)
    _, *end = watch(engine, start, 0, lambda ms, now: ms == 1500 and begin(engine, client, now))
    assert end == ["spare", 1500]


def test_a_first_extension_counts_the_earlier_unanswered_probes(certs):
    engine = engine_in_handshake(certs, "idle")
    _, *end = watch(
        engine, T0, None, lambda ms, now: ms == 9000 and begin(engine, "extending", now)
    )
    assert end == ["spare", 10_450]
