"""Commands whose replies were lost: which locks are in doubt, and which deletes are repeated.

See rules 3, 5 and 7 in docs/design.md.
"""

import pytest
from support.world import (
    MS,
    OURS,
    T0,
    TOKEN,
    begin_dial,
    commands,
    connect,
    connection_of,
    info,
    lose,
    many,
    opened,
    ready_engine,
    receive,
    take,
    verbs,
)

from redlock_fast._io.native_renewer import NativeRenewer
from redlock_fast._io.reactor.reactor import Reactor
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.wire.commands import (
    ACQUIRE,
    ADOPT,
    EXTEND,
    JOIN,
    LEAVE,
    OWNED,
    RELEASE,
    RENEW,
    SHARE,
    SHARE_EXTEND,
    SHARE_RELEASE,
)

MASTERDOWN = b"-MASTERDOWN the proxy has lost its server\r\n"
NO_EXTENSION = FOREVER - 1  # the lost command writes, but cannot shorten a key's ttl


def start(engine, kind, ttl_ms=1000, token=TOKEN):
    engine.start(round := Round(kind, 1, [b"k"], [token], ttl_ms), T0)
    return round


def renew_natively(engine, ttl_ms):
    renewer = NativeRenewer(Reactor(engine))
    renewer.running = True  # so that it starts no real thread
    handle = renewer.renewal_handle(b"k", TOKEN, ttl_ms, 0, FOREVER)
    handle.postpone(T0, 1)
    renewer.renew_due(T0)
    return handle


def reconnect(engine, id_reply=b":7\r\n", local="127.0.0.1:50000"):
    """Break the connection, and open one to a server with a run ID. Returns the first verbs."""
    lose(engine, 0, "closed", "reset", T0)
    begin_dial(engine, 0, T0)
    connection_of(engine, 0).local = local
    opened(engine, 0, T0)
    receive(engine, 0, id_reply, T0)
    take(engine, 0)
    receive(engine, 0, info("run"), T0)
    return verbs(take(engine, 0))


def lost_ttl_ms(engine, since_ns=T0):
    return engine.topology.lost_ttl_ms(b"k", TOKEN, since_ns)


# -- doubts ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["a break", "MASTERDOWN"])
@pytest.mark.parametrize(
    ("kinds", "expected"),
    [
        ([EXTEND, RENEW, ADOPT, SHARE_EXTEND], 1000),
        ([ACQUIRE, SHARE, RELEASE, SHARE_RELEASE], NO_EXTENSION),
        ([OWNED, JOIN, LEAVE], FOREVER),
    ],
    ids=["extensions", "other writes", "queries and wait queues"],
)
def test_a_lost_command_puts_its_lock_in_doubt_only_if_it_can_change_it(kinds, expected, fault):
    for kind in kinds:
        start(engine := ready_engine(), kind)
        if fault == "a break":
            lose(engine, 0, "closed", "reset", T0)
        else:
            receive(engine, 0, MASTERDOWN, T0)
        assert lost_ttl_ms(engine) == expected, kind
        assert lost_ttl_ms(engine, T0 + 1) == FOREVER


@pytest.mark.parametrize(
    ("reply", "expected"),
    [(None, 700), (MASTERDOWN, 700), (b"+OK\r\n", 700), (b"-NOPERM no\r\n", FOREVER)],
    ids=["a break", "MASTERDOWN", "an invalid reply", "a refusal"],
)
def test_a_native_renewal_that_may_still_run_puts_its_lock_in_doubt(reply, expected):
    handle = renew_natively(engine := ready_engine(), 700)
    if reply is None:
        lose(engine, 0, "closed", "reset", T0)
    else:
        receive(engine, 0, reply, T0)
    assert lost_ttl_ms(engine) == expected
    assert handle.until_ns(1) == 0
    assert engine.topology.nodes[0].in_flight == 0


@pytest.mark.parametrize("ttls_ms", [(500, 900), (900, 500)])
@pytest.mark.parametrize("second", ["on the same connection", "on the next one", "natively"])
def test_the_shortest_of_several_lost_extensions_counts(ttls_ms, second):
    start(engine := ready_engine(), EXTEND, ttls_ms[0])
    if second == "on the next one":
        lose(engine, 0, "closed", "reset", T0)
        connect(engine)
    if second == "natively":
        renew_natively(engine, ttls_ms[1])
    else:
        start(engine, EXTEND, ttls_ms[1])
    lose(engine, 0, "closed", "reset", T0)
    assert lost_ttl_ms(engine) == 500


def test_each_unanswered_item_of_a_batch_is_in_doubt_with_its_own_ttl():
    engine, round = ready_engine(), many(EXTEND, 1, 3, 1000)
    round.ttls = [100, 200, 300]
    engine.start(round, T0)
    receive(engine, 0, OURS, T0)
    lose(engine, 0, "closed", "reset", T0)
    locks = zip(round.keys, round.tokens, strict=True)
    assert [engine.topology.lost_ttl_ms(*lock, T0) for lock in locks] == [FOREVER, 200, 300]


def test_a_doubt_concerns_a_token_whatever_its_label():
    start(engine := ready_engine(), EXTEND, token=TOKEN + b" worker 1")
    lose(engine, 0, "closed", "reset", T0)
    assert lost_ttl_ms(engine) == 1000
    assert engine.topology.lost_ttl_ms(b"k", TOKEN[:-1] + b"x", T0) == FOREVER
    assert engine.topology.lost_ttl_ms(b"other", TOKEN, T0) == FOREVER


# -- orphans ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("unknown", "first_verbs", "expected"),
    [
        ({}, ["CLIENT"], FOREVER),
        ({"id_reply": b"-NOPERM no\r\n"}, [], 1000),
        ({"local": ""}, [], 1000),
    ],
    ids=["nothing", "its ID", "its address"],
)
@pytest.mark.parametrize("is_native", [False, True])
def test_an_orphan_is_killed_if_it_can_be_named_and_is_otherwise_doubted(
    unknown, first_verbs, expected, is_native
):
    reconnect(engine := ready_engine(), **unknown)
    if is_native:
        renew_natively(engine, 1000)
    else:
        start(engine, EXTEND)
    assert reconnect(engine) == first_verbs
    receive(engine, 0, OURS * len(first_verbs), T0)
    assert lost_ttl_ms(engine) == expected


def test_a_connection_that_breaks_with_only_a_kill_in_flight_is_no_orphan():
    reconnect(engine := ready_engine())
    start(engine, EXTEND)
    assert [reconnect(engine) for _ in range(3)] == [["CLIENT"]] * 3


def test_a_server_that_never_replies_gets_at_most_eight_kills_and_the_rest_is_doubted():
    reconnect(engine := ready_engine())
    for count in range(1, 10):
        assert lost_ttl_ms(engine) == FOREVER
        start(engine, EXTEND)
        assert reconnect(engine) == ["CLIENT"] * min(count, 8)
    assert lost_ttl_ms(engine) == 1000


# -- pending deletes -------------------------------------------------------------------------------


@pytest.mark.parametrize("withdrawn", [0, 1, 2])
@pytest.mark.parametrize("size", [1, 300])
def test_a_withdrawn_delete_is_not_repeated_but_those_around_it_are(withdrawn, size):
    engine = ready_engine()
    rounds = [
        Round(RELEASE, 1, [b"%d %d" % (i, j) for j in range(size)], [b"t"] * size) for i in range(3)
    ]
    for round in rounds:
        engine.start(round, T0)
        engine.finish(round)
    lose(engine, 0, "closed", "reset", T0)
    rounds.pop(withdrawn).withdrawn = True
    connect(engine)
    keys = [words[3] for words in commands(take(engine, 0))]
    assert keys == rounds[0].keys + rounds[1].keys


@pytest.mark.parametrize(("outage_ms", "expected"), [(11_000, ["release"]), (11_001, [])])
def test_a_delete_waits_for_a_connection_until_its_key_must_have_expired(outage_ms, expected):
    round = start(engine := ready_engine(), ACQUIRE)
    lose(engine, 0, "closed", "reset", T0)
    engine.clean_up(round)
    engine.tick(T0)
    assert engine.has_deletes()
    connect(engine, 0, T0 + outage_ms * MS)
    assert verbs(take(engine, 0)) == expected


@pytest.mark.parametrize("kind", [RELEASE, EXTEND, ACQUIRE])
@pytest.mark.parametrize(("size", "items"), [(0, None), (1, []), (2, [])])
def test_a_clean_up_of_no_items_sends_nothing_and_takes_no_reply(kind, size, items):
    engine = ready_engine()
    engine.clean_up(many(kind, 1, size), items)
    assert take(engine, 0) == b""
    round = start(engine, OWNED)
    receive(engine, 0, OURS, T0)
    assert round.votes() == (1, 0, 0)
