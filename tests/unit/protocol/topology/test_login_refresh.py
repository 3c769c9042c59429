"""Which open connections get the new credentials of a credential provider."""

import socket

import pytest
from redlock_fast._io.subscriber import Subscriber
from support.fakes import PASS, resp
from support.helpers import eventually
from support.world import (
    MS,
    OK,
    READY,
    T0,
    commands,
    connection_of,
    info,
    lose,
    make_engine,
    receive,
    take,
)

from redlock_fast._config.values import Secret
from redlock_fast._io.lookups.resolver import LookupPools
from redlock_fast._platform.clock import now_ns
from redlock_fast._protocol.connection.dial import LookupResult

MINUTE = 60_000 * MS  # how long a login lasts


class Provider:
    def get_credentials(self):
        return "user", "first"


def engine_for(port):
    return make_engine(
        masters=[{"host": "127.0.0.1", "port": port, "credential_provider": Provider()}]
    )


def fake_lookups(engine, first):
    """Return a list for the results of lookups. Their passwords count up from `first`."""
    results = []

    def resolve(request):
        results.append(result := LookupResult())
        result.places = ((socket.AF_INET, ("127.0.0.1", 7001)),)
        result.username, result.password = "user", Secret(b"%d" % (first + len(results) - 1))
        result.done = request.address  # a test ends the lookups that only refresh a login
        return result

    engine.topology.resolve, engine.warming = resolve, True
    return results


def begin_handshake(engine, now):
    connection = engine.topology.nodes[0].connect(False, now)
    engine.topology.address_for(connection, now)
    connection.connected(now)
    assert commands(take(engine, 0))[0][0] == b"AUTH"


def finish_handshake(engine, now):
    for reply in OK, b":7\r\n", info("run"):
        take(engine, 0)
        receive(engine, 0, reply, now)
    assert connection_of(engine, 0).state == READY


@pytest.fixture
def refreshing():
    """An engine that logged in a minute ago, and its lookups, of which the second is under way."""
    engine = engine_for(7001)
    results = fake_lookups(engine, 1)
    begin_handshake(engine, T0 - MINUTE)
    finish_handshake(engine, T0 - MINUTE)
    engine.tick(T0)
    assert len(results) == 2
    return engine, results


@pytest.mark.parametrize(("failure", "sent"), [("", [[b"AUTH", b"user", b"2"]]), ("CONFIG", [])])
def test_only_a_successful_refresh_changes_the_login_and_the_next_follows_in_a_minute(
    refreshing, failure, sent
):
    engine, results = refreshing
    results[1].outcome, results[1].done = failure, True
    engine.tick(T0 + MS)
    assert commands(take(engine, 0)) == sent
    for now, count in (T0 + MINUTE - 1, 2), (T0 + MINUTE, 3):
        engine.tick(now)
        assert len(results) == count


@pytest.mark.parametrize("steps", range(3), ids=["disconnected", "in its handshake", "ready"])
def test_a_refresh_from_before_a_disconnect_gives_the_next_connection_no_login(refreshing, steps):
    engine, results = refreshing
    lose(engine, 0, "closed", "reset", T0 + MS)
    for step in (begin_handshake, finish_handshake)[:steps]:
        step(engine, T0 + MS)
    count = len(results)
    results[1].done = True
    engine.tick(T0 + 2 * MS)
    assert (take(engine, 0), len(results)) == (b"", count)


def test_a_connection_in_its_handshake_causes_no_refresh():
    engine = engine_for(7001)
    results = fake_lookups(engine, 1)
    begin_handshake(engine, T0)
    engine.tick(T0)
    assert len(results) == 1


def test_a_subscribed_connection_gets_no_new_login(make_fake):
    """The server would refuse AUTH, and the subscriber would take that for a refused SUBSCRIBE."""
    confirmation = resp(["subscribe", "channel", 1])
    fake = make_fake(lambda words, _: confirmation if words[0] == b"SUBSCRIBE" else PASS)
    subscriber, heard = Subscriber(engine_for(fake.port), LookupPools([])), []
    try:
        subscriber.listen(b"channel", b"k", lambda *message: heard.append(message))
        eventually(lambda: subscriber.poll() or heard)
        engine = subscriber.reactor.engine
        results = fake_lookups(engine, 2)
        engine.tick(now_ns() + MINUTE)
        assert results == []
    finally:
        subscriber.close()
