"""An address can lead to another server and back. The first may then still run lost commands."""

import pytest
from support.world import (
    EXTEND,
    MS,
    T0,
    TOKEN,
    begin_dial,
    commands,
    connection_of,
    info,
    lose,
    make_engine,
    one_round,
    opened,
    receive,
    take,
)

from redlock_fast._protocol.round.rules import FOREVER


def move_to(engine, run_id, client_id, now=T0):
    """Connect to the server with this run ID. Returns the client IDs that it is told to kill."""
    if connection_of(engine, 0) is not None:
        lose(engine, 0, "closed", "reset", now)
    begin_dial(engine, 0, now)
    connection_of(engine, 0).local = "127.0.0.1:50000"
    opened(engine, 0, now)
    receive(engine, 0, b":%d\r\n" % client_id, now)
    receive(engine, 0, info(run_id), now)
    return [int(words[3]) for words in commands(take(engine, 0)) if words[1] == b"KILL"]


@pytest.fixture
def engine():
    """An engine that has an extension by 1000 ms in flight to server "a", as its client 7."""
    engine = make_engine()
    move_to(engine, "a", 7)
    engine.start(one_round(EXTEND), T0)
    return engine


def lost_ttl_ms(engine):
    return engine.topology.lost_ttl_ms(b"k", TOKEN, T0)


@pytest.mark.parametrize(
    ("reply", "away_ms", "lost_ms"),
    [(b":1", 0, FOREVER), (b":0", 0, 1000), (b":0", 60_000, 1000), (b":0", 60_001, FOREVER)],
)
def test_an_orphan_is_killed_or_doubted_when_its_server_is_reached_again(
    engine, reply, away_ms, lost_ms
):
    assert move_to(engine, "b", 8) == []
    assert move_to(engine, "c", 9, T0 + away_ms * MS) == []
    assert lost_ttl_ms(engine) == FOREVER
    assert move_to(engine, "a", 10, T0 + away_ms * MS) == [7]
    receive(engine, 0, reply + b"\r\n", T0 + away_ms * MS)
    assert lost_ttl_ms(engine) == lost_ms


def test_a_kill_reply_is_about_an_orphan_of_the_server_that_sent_it(engine):
    move_to(engine, "b", 8)
    engine.start(one_round(EXTEND, b"other"), T0)
    assert move_to(engine, "b", 9) == [8]
    receive(engine, 0, b":0\r\n", T0)
    assert (lost_ttl_ms(engine), engine.topology.lost_ttl_ms(b"k", b"other", T0)) == (FOREVER, 1000)
    assert move_to(engine, "a", 10) == [7]


def test_restarts_put_no_lock_in_doubt_and_only_the_last_orphans_are_kept(engine):
    for number in range(20):
        assert move_to(engine, f"run {number}", 100 + number) == []
        engine.start(one_round(EXTEND), T0)
    assert move_to(engine, "run 19", 200) == [119]
    receive(engine, 0, b":1\r\n", T0)
    assert move_to(engine, "run 11", 201) == [111]
    receive(engine, 0, b":1\r\n", T0)
    assert move_to(engine, "run 10", 202) == []
    assert lost_ttl_ms(engine) == FOREVER


@pytest.mark.parametrize("run_ids", [("a", ""), ("", "a")])
def test_an_orphan_is_doubted_at_once_if_a_server_hides_its_run_id(run_ids):
    engine = make_engine()
    move_to(engine, run_ids[0], 7)
    engine.start(one_round(EXTEND), T0)
    assert move_to(engine, run_ids[1], 8) == []
    assert lost_ttl_ms(engine) == 1000


def test_an_orphan_is_doubted_at_once_if_both_servers_hide_their_run_id():
    """Another client may have the orphan's ID there, so no CLIENT KILL is sent."""
    engine = make_engine()
    move_to(engine, "", 7)
    engine.start(one_round(EXTEND), T0)
    assert move_to(engine, "", 8) == []
    assert lost_ttl_ms(engine) == 1000


@pytest.mark.parametrize(("run_ids", "lost_at_ms"), [("a", 10), ("bca", 10), ("aba", 20)])
def test_a_doubt_dates_from_when_the_client_left_the_server_or_else_from_the_kill(
    engine, run_ids, lost_at_ms
):
    """A lock that was acquired after the client had left cannot be affected."""
    for step, run_id in enumerate(run_ids, 1):
        move_to(engine, run_id, 7 + step, now := T0 + 10 * step * MS)
    receive(engine, 0, b":0\r\n", now)
    lost_ns = T0 + lost_at_ms * MS
    ttls_ms = [engine.topology.lost_ttl_ms(b"k", TOKEN, lost_ns + ns) for ns in (0, 1)]
    assert ttls_ms == [1000, FOREVER]


def test_the_orphans_of_other_servers_leave_room_for_those_of_the_current_one(engine):
    for number in range(8):
        move_to(engine, f"run {number}", 100 + number)
        engine.start(one_round(EXTEND), T0)
    assert move_to(engine, "run 7", 200) == [107]
    assert lost_ttl_ms(engine) == FOREVER


def test_each_kill_reply_is_about_the_next_orphan_of_its_server(engine):
    move_to(engine, "b", 8)
    engine.start(one_round(EXTEND, b"on b"), T0)
    assert move_to(engine, "a", 9) == [7]
    engine.start(one_round(EXTEND, b"second"), T0)
    assert move_to(engine, "a", 10) == [7, 9]
    receive(engine, 0, b":1\r\n:0\r\n", T0)
    ttls_ms = [engine.topology.lost_ttl_ms(b"k", each, T0) for each in (TOKEN, b"second", b"on b")]
    assert ttls_ms == [FOREVER, 1000, FOREVER]
    assert move_to(engine, "a", 11) == []
