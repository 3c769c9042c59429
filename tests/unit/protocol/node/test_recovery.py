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

from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.scripts import COUNT_KEY
from redlock_fast._protocol.timeouts import Timeouts
from redlock_fast._protocol.wire.commands import (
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
def test_noscript_resends_no_command_if_a_later_write_for_its_lock_is_in_flight(
    kind, later, token, resent
):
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
def test_only_a_client_kill_reply_of_1_clears_the_doubt_about_an_orphan(reply, adrift):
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


def test_a_timeout_error_from_a_proxy_puts_the_lock_in_doubt():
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
def test_a_release_refused_with_a_transient_error_is_retried(error):
    world = World(1)
    world.plant(0, value=b"t")
    world.masters[0].answers["script"] = f"-{error}\r\n".encode()
    world.run_round(one_round(RELEASE, b"t"))
    world.masters[0].answers.clear()
    world.settle(1000)
    assert world.values() == [None]


@pytest.mark.parametrize("policy", [None, "volatile-lru", "a-future-policy"])
@pytest.mark.parametrize("limit", [None, "1000000"])
def test_with_quarantine_a_server_that_may_evict_keys_is_rejected(policy, limit):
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
    assert [word for _, word, *_ in engine.events] == ["eviction"] * (policy != "noeviction")


def test_a_handshake_completes_though_its_replies_are_read_seconds_apart():
    engine = greet(QUARANTINE)
    for step, reply in enumerate([b":7\r\n", info("run"), OURS], 1):
        receive(engine, 0, reply, T0 + step * 5000 * MS)
    assert engine.topology.nodes[0].state == READY


def test_a_round_triggers_the_redial_of_a_down_master_that_is_not_among_its_voters():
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
def test_any_reply_after_a_quarantine_marks_the_fencing_counter_for_restoring(kind):
    world = quarantined(1)
    engine = world.engine
    assert engine.quarantine.ends_ns() == T0 + 1101 * MS
    world.run_round(early := one_round(kind))
    assert (outcome(early), engine.quarantine.ends_ns()) == ("QUARANTINED", T0 + 1101 * MS)
    world.settle(1101)
    # `uncounted` is the bit mask of masters whose fencing counter must be restored. The quarantine
    # has ended by the client's clock, but the bit is set only once a reply of the server proves
    # that.
    assert engine.quarantine.uncounted(world.now) == 0
    world.run_round(one_round(kind))
    assert (engine.quarantine.uncounted(world.now), engine.quarantine.ends_ns()) == (1, FOREVER)
    world.run_round(Round(SEED, 1, [COUNT_KEY], [b""], 41))
    world.run_round(counter := one_round(COUNTER))
    assert (counter.counts, engine.quarantine.uncounted(world.now)) == ([{0: 42}], 0)


def test_the_ended_quarantine_of_a_dead_master_schedules_no_further_wakeup():
    world = quarantined(1)
    world.masters[0].up = False
    world.cut(0)
    world.settle(2000)
    world.run_round(one_round(COUNTER))
    assert world.engine.quarantine.ends_ns() == FOREVER


def test_with_quarantine_key_repair_succeeds_after_a_script_flush():
    world = quarantined(3)
    world.settle(2000)
    world.run_round(Round(ACQUIRE, 3, [b"other"], [b"t"], 1000))
    world.masters[0].known.clear()
    world.run_round(Round(ACQUIRE, 3, [b"k"], [b"t"], 1000, 0b001))
    world.settle()
    assert world.values() == [b"t", None, None]


def test_later_releases_omit_the_notification_commands_that_the_server_refused():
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
        assert (outcome(round), round.is_wanted(), engine.topology.may_publish()) == (
            "ours",
            reply == 2,
            may,
        )


def test_a_replica_that_replies_to_queries_is_not_logged_as_recovered():
    engine = ready_engine()
    for now in range(T0, T0 + 60_000 * MS, 20_000 * MS):
        engine.start(set_round(1), now)
        receive(engine, 0, b"-READONLY no\r\n", now)
        connect(engine, 0, now + 1000 * MS)
        engine.start(Round(OWNED, 1, [b"k"], [b"t"]), now + 1000 * MS)
        receive(engine, 0, OURS, now + 1000 * MS)
    assert [word for _, word, *_ in engine.events] == ["READONLY"]


def test_a_flapping_server_is_logged_as_recovered_after_ten_seconds_without_errors():
    engine = ready_engine()
    for second, reply in enumerate([b"-OOM no\r\n", OK] * 20 + [OK] * 10):
        assert len(engine.events) == min(second, 3)
        engine.start(set_round(1), now := T0 + second * 1000 * MS)
        receive(engine, 0, reply, now)
    assert [word for _, word, *_ in engine.events] == ["OOM", "recovered"] * 2


def receive_ahead_of_the_tick(engine, i, data):
    """Deliver `data` at T0 + 20 µs, and then run the engine's timers (`tick`) with the time T0.

    The real I/O loop also does this, because it reads the clock for `tick` before it reads the
    sockets.
    """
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


def test_a_healthy_connection_closed_by_readonly_is_redialled_in_the_next_tick():
    engine = ready_engine()
    for _ in range(2):
        engine.start(set_round(1), T0)
    receive_ahead_of_the_tick(engine, 0, OK + b"-READONLY no\r\n")
    assert due(engine, T0) == 1


def logged(engine):
    return [word for _, word, *_ in engine.events]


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
        ("READONLY", b":-1\r\n", False),  # the key was missing, so the script tried no write
        ("OOM", OURS, False),
    ],
)
def test_a_successful_extension_logs_recovery_only_from_errors_that_block_extensions(
    error, reply, recovers
):
    engine = ready_engine()
    exchange(engine, ACQUIRE, f"-{error} no\r\n".encode())
    exchange(engine, EXTEND, reply, T0 + 1000 * MS)
    assert logged(engine) == [error] + ["recovered"] * recovers


@pytest.mark.parametrize(("until_ms", "events"), [(5, []), (1999, []), (2000, ["timeout"])])
def test_a_round_cut_short_by_the_callers_time_limit_logs_no_server_timeout(until_ms, events):
    engine, round = ready_engine(timeouts=Timeouts.adaptive()), one_round(OWNED)
    round.give_up_by(T0 + until_ms * MS)
    engine.start(round, T0)
    engine.tick(round.give_up_at)
    assert (round.ended, logged(engine)) == (True, events)


def test_readonly_is_logged_once_although_releases_succeed_in_between():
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
def test_rounds_do_not_wait_for_the_reconnect_of_a_server_that_replied_readonly(reply, waits):
    engine = ready_engine(3)
    for _ in range(3):
        for kind, answer in (OWNED, OURS), (ACQUIRE, reply):
            engine.start(round := Round(kind, 3, [b"k"], [b"t"], 1000), T0)
            receive(engine, 2, answer, T0)
            engine.finish(round)
        if waits:
            lose(engine, 2, "closed", "connection closed by the server", T0)
        engine.start(round := set_round(3), T0)
        assert round.is_connecting == waits
        engine.finish(round)
        connect(engine, 2)
