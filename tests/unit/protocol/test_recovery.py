"""What the engine does after lost scripts, refused deletes, lost connections and quarantines."""

import pytest
from support.world import (
    MS,
    OK,
    OURS,
    READY,
    T0,
    TOKEN,
    Master,
    World,
    begin_dial,
    connect,
    connection_of,
    due,
    forms,
    greet,
    info,
    lose,
    make_engine,
    one_round,
    opened,
    outcome,
    ready_engine,
    receive,
    set_round,
    take,
)

from redlock_fast._protocol.commands import (
    ACQUIRE,
    COUNTER,
    EXTEND,
    FINGERPRINT,
    JOIN,
    LEAVE,
    OWNED,
    RELEASE,
    SEED,
    SHARE_EXTEND,
)
from redlock_fast._protocol.round import Round
from redlock_fast._protocol.rules import FOREVER
from redlock_fast._protocol.scripts import COUNT_KEY
from redlock_fast._protocol.timeouts import Timeouts

NOSCRIPT = b"-NOSCRIPT No matching script.\r\n"
QUARANTINE = (b"1000", b"1100", b"")


@pytest.mark.parametrize(
    ("kind", "later", "token", "resent"),
    [
        (EXTEND, EXTEND, b"t", False),
        (EXTEND, RELEASE, b"t", False),
        (SHARE_EXTEND, SHARE_EXTEND, b"t", False),
        (JOIN, LEAVE, b"t", False),
        (EXTEND, EXTEND, b"other", True),
        (EXTEND, OWNED, b"t", True),
    ],
)
def test_a_command_that_was_overtaken_is_not_resent(kind, later, token, resent):
    engine = ready_engine()
    rounds = one_round(kind, b"t"), one_round(later, token)
    for round in rounds:
        engine.start(round, T0)
    take(engine, 0)
    receive(engine, 0, NOSCRIPT, T0)
    assert bool(take(engine, 0)) == resent


def test_an_abandoned_extension_is_not_resent():
    engine = ready_engine()
    round = one_round(EXTEND)
    engine.start(round, T0)
    engine.abandon(round)
    take(engine, 0)
    receive(engine, 0, NOSCRIPT, T0)
    assert take(engine, 0) == b""
    engine.start(one_round(EXTEND), T0)
    assert forms(take(engine, 0)) == ["extend!"]


@pytest.mark.parametrize(("reply", "adrift"), [(b":1", 0), (b":0", 1), (b"-NOPERM no", 1)])
def test_only_a_kill_that_found_the_connection_proves_it_gone(reply, adrift):
    engine = make_engine()

    def reconnect():
        begin_dial(engine, 0, T0)
        connection_of(engine, 0).local = "127.0.0.1:50000"
        opened(engine, 0, T0)
        receive(engine, 0, b":7\r\n", T0)
        receive(engine, 0, info("run"), T0)

    reconnect()
    engine.start(one_round(EXTEND), T0)
    lose(engine, 0, "closed", "reset", T0)
    reconnect()
    assert b"KILL" in take(engine, 0)
    receive(engine, 0, reply + b"\r\n", T0)
    assert engine.topology.in_doubt(b"k", TOKEN, 0, FOREVER) == adrift


def test_a_command_that_a_proxy_gave_up_on_may_still_run():
    engine = ready_engine()
    engine.start(one_round(EXTEND), T0)
    receive(engine, 0, b"-ERR Connection timed out\r\n", T0)
    assert engine.topology.in_doubt(b"k", TOKEN, 0, FOREVER) == 1


def test_a_doubt_that_is_evicted_counts_for_all_older_locks():
    engine = ready_engine()
    for i in range(8194):
        if i % 4000 == 0 and i:
            lose(engine, 0, "closed", "reset", T0)
            connect(engine, 0, T0)
        engine.start(Round(EXTEND, 1, [b"%d" % i], [TOKEN], 500 if i == 0 else 1000), T0)
    assert engine.topology.lost_ttl_ms(b"1", TOKEN, 0) == 1000
    lose(engine, 0, "closed", "reset", T0)
    assert engine.topology.lost_ttl_ms(b"0", TOKEN, 0) == 500
    assert engine.topology.lost_ttl_ms(b"0", TOKEN, T0 + 1) == FOREVER


@pytest.mark.parametrize(
    "error",
    [
        "NOREPLICAS Not enough good replicas to write.",
        "ERR Error running script (call to f_1): @user_script:2: -NOREPLICAS Not enough",
        "no upstream host",
        "ERR Connection refused",
    ],
)
def test_a_release_refused_for_a_passing_reason_is_retried(error):
    world = World(1)
    world.plant(0, value=b"t")
    world.masters[0].answers["script"] = f"-{error}\r\n".encode()
    world.run_round(one_round(RELEASE, b"t"))
    world.masters[0].answers.clear()
    world.settle(1000)
    assert world.values() == [None]


@pytest.mark.parametrize("policy", [None, "volatile-lru", "a-future-policy"])
@pytest.mark.parametrize("limit", [None, "1000000"])
def test_a_quarantine_needs_to_see_noeviction(policy, limit):
    engine = greet(QUARANTINE)
    receive(engine, 0, b":7\r\n", T0)
    receive(engine, 0, info("run", maxmemory=limit, maxmemory_policy=policy), T0)
    assert engine.topology.nodes[0].health.outcome == "CONFIG"
    assert "may evict" in engine.topology.nodes[0].health.cause


@pytest.mark.parametrize("policy", [None, "volatile-lru", "noeviction"])
def test_a_server_without_a_memory_limit_votes_under_quarantine(policy):
    engine = greet(QUARANTINE)
    for reply in b":7\r\n", info("run", maxmemory="0", maxmemory_policy=policy), OURS:
        receive(engine, 0, reply, T0)
    assert engine.topology.nodes[0].state == READY
    assert [word for _, word, _ in engine.events] == ["eviction"] * (policy != "noeviction")


def test_a_handshake_completes_though_its_replies_are_read_seconds_apart():
    engine = greet(QUARANTINE)
    for step, reply in enumerate([b":7\r\n", info("run"), OURS], 1):
        receive(engine, 0, reply, T0 + step * 5000 * MS)
    assert engine.topology.nodes[0].state == READY


def test_a_round_redials_a_master_that_it_does_not_ask():
    engine = make_engine(3)
    connect(engine, 1)
    connect(engine, 2)
    lose(engine, 0, "refused", "refused", T0)
    for now, is_due in (T0, False), (T0 + 20 * MS, True):
        engine.start(Round(EXTEND, 3, [b"k"], [b"t"], 1000, 0b110), now)
        assert (engine.next_ns() <= now) == is_due


def quarantined(n):
    masters = [Master() for _ in range(n)]
    for i, master in enumerate(masters):
        master.answers["INFO"] = info(f"run{i}")
    return World(masters, quarantine=QUARANTINE)


@pytest.mark.parametrize("kind", [ACQUIRE, EXTEND, COUNTER, FINGERPRINT, OWNED])
def test_any_vote_after_a_quarantine_shows_the_lost_counter(kind):
    world = quarantined(1)
    engine = world.engine
    assert engine.quarantine.ends_ns() == T0 + 1101 * MS
    world.run_round(early := one_round(kind))
    assert (outcome(early), engine.quarantine.ends_ns()) == ("QUARANTINED", T0 + 1101 * MS)
    world.settle(1101)
    assert (
        engine.quarantine.uncounted(world.now) == 0
    )  # our clock proves nothing about the server's
    world.run_round(one_round(kind))
    assert (engine.quarantine.uncounted(world.now), engine.quarantine.ends_ns()) == (1, FOREVER)
    world.run_round(Round(SEED, 1, [COUNT_KEY], [b""], 41))
    world.run_round(counter := one_round(COUNTER))
    assert (counter.counts, engine.quarantine.uncounted(world.now)) == ([{0: 42}], 0)


def test_the_end_of_a_dead_masters_quarantine_is_due_once():
    world = quarantined(1)
    world.masters[0].up = False
    world.cut(0)
    world.settle(2000)
    world.run_round(one_round(COUNTER))
    assert world.engine.quarantine.ends_ns() == FOREVER


def test_a_guarded_key_repair_survives_a_script_flush():
    world = quarantined(3)
    world.settle(2000)
    world.run_round(Round(ACQUIRE, 3, [b"other"], [b"t"], 1000))
    world.masters[0].known.clear()
    world.run_round(Round(ACQUIRE, 3, [b"k"], [b"t"], 1000, 0b001))
    world.settle()
    assert world.values() == [b"t", None, None]


def test_what_a_server_refuses_to_a_release_is_not_tried_again():
    engine = ready_engine()
    for ending, reply, may in (
        (b"t", 5, True),
        (b"1", 9, False),
        (b"1", 2, True),
        (b"1", 17, False),
        (b"2", 1, False),
    ):
        engine.start(round := one_round(RELEASE, b"t"), T0)
        assert take(engine, 0).split()[-1] == ending
        receive(engine, 0, b":%d\r\n" % reply, T0)
        assert (outcome(round), round.wanted, engine.topology.may_publish()) == (
            "ours",
            reply == 2,
            may,
        )


def test_a_replica_that_answers_queries_has_not_recovered():
    engine = ready_engine()
    for now in range(T0, T0 + 60_000 * MS, 20_000 * MS):
        engine.start(set_round(1), now)
        receive(engine, 0, b"-READONLY no\r\n", now)
        connect(engine, 0, now + 1000 * MS)
        engine.start(Round(OWNED, 1, [b"k"], [b"t"]), now + 1000 * MS)
        receive(engine, 0, OURS, now + 1000 * MS)
    assert [word for _, word, _ in engine.events] == ["READONLY"]


def test_a_server_that_refuses_now_and_then_recovers_after_ten_good_seconds():
    engine = ready_engine()
    for second, reply in enumerate([b"-OOM no\r\n", OK] * 20 + [OK] * 10):
        assert len(engine.events) == min(second, 3)
        engine.start(set_round(1), now := T0 + second * 1000 * MS)
        receive(engine, 0, reply, now)
    assert [word for _, word, _ in engine.events] == ["OOM", "recovered"] * 2


def receive_ahead_of_the_tick(engine, i, data):
    """As in a reactor, which reads the clock for its tick before it reads the sockets."""
    engine.feed(connection_of(engine, i), data, len(data), T0 + 20_000)
    engine.parse_fed()
    engine.tick(T0)


def test_a_round_reaches_the_server_whose_handshake_it_has_awaited():
    engine = make_engine(3)
    connect(engine, 0)
    connect(engine, 1)
    begin_dial(engine, 2, T0)
    opened(engine, 2, T0)
    receive(engine, 2, b":7\r\n", T0)
    engine.start(round := set_round(3), T0)
    receive_ahead_of_the_tick(engine, 2, info("run"))
    assert round.reached() == 0b111


def test_a_connection_that_was_well_is_dialled_in_the_tick_after_its_last_read():
    engine = ready_engine()
    for _ in range(2):
        engine.start(set_round(1), T0)
    receive_ahead_of_the_tick(engine, 0, OK + b"-READONLY no\r\n")
    assert due(engine, T0) == 1


def logged(engine):
    return [word for _, word, _ in engine.events]


def exchange(engine, kind, reply, now=T0):
    """Send one command, on a new connection if there is none, and reply to it."""
    if connection_of(engine, 0) is None:
        connect(engine, 0, now)
    engine.start(one_round(kind), now)
    take(engine, 0)
    receive(engine, 0, reply, now)


@pytest.mark.parametrize(
    ("error", "reply", "recovers"),
    [
        ("READONLY", OURS, True),
        ("MISCONF", OURS, True),
        ("NOREPLICAS", OURS, True),
        ("READONLY", b":-1\r\n", False),  # the script has written nothing
        ("OOM", OURS, False),
    ],
)
def test_an_extension_shows_a_recovery_if_the_error_would_have_refused_it(error, reply, recovers):
    engine = ready_engine()
    exchange(engine, ACQUIRE, f"-{error} no\r\n".encode())
    exchange(engine, EXTEND, reply, T0 + 1000 * MS)
    assert logged(engine) == [error] + ["recovered"] * recovers


@pytest.mark.parametrize(("until_ms", "events"), [(5, []), (1999, []), (2000, ["timeout"])])
def test_a_round_that_its_callers_limit_ends_says_nothing_of_the_server(until_ms, events):
    engine, round = ready_engine(timeouts=Timeouts.adaptive()), one_round(OWNED)
    round.give_up_by(T0 + until_ms * MS)
    engine.start(round, T0)
    engine.tick(round.give_up_at)
    assert (round.ended, logged(engine)) == (True, events)


def test_a_replica_is_logged_although_each_connection_gets_a_usable_reply():
    engine = ready_engine()
    for _ in range(3):
        exchange(engine, RELEASE, b":-1\r\n")
        exchange(engine, ACQUIRE, b"-READONLY no\r\n")
    assert logged(engine) == ["READONLY"]


@pytest.mark.parametrize("error", ["READONLY", "OOM"])
def test_the_crash_of_a_server_that_refuses_locks_is_logged_once(error):
    engine = ready_engine()
    exchange(engine, ACQUIRE, f"-{error} no\r\n".encode())
    for _ in range(3):
        lose(engine, 0, "refused", "connection refused", T0)
    exchange(engine, EXTEND, OURS, T0 + 1000 * MS)
    assert logged(engine) == [error, "refused", "recovered"]


@pytest.mark.parametrize(("reply", "waits"), [(b"-READONLY no\r\n", False), (OK, True)])
def test_no_round_waits_for_the_next_connection_to_a_replica(reply, waits):
    engine = ready_engine(3)
    for _ in range(3):
        for kind, answer in (OWNED, OURS), (ACQUIRE, reply):
            engine.start(round := Round(kind, 3, [b"k"], [b"t"], 1000), T0)
            receive(engine, 2, answer, T0)
            engine.finish(round)
        if waits:
            lose(engine, 2, "closed", "connection closed by the server", T0)
        engine.start(round := set_round(3), T0)
        assert round.awaits_quorum == waits
        engine.finish(round)
        connect(engine, 2)
