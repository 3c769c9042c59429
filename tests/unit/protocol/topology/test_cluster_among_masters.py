"""A Cluster as one of several masters: how long an acquire waits for it, and slots without a node.

See rule 6 in docs/design.md.
"""

import ctypes
import gc
import socket
import statistics

import pytest
from support.world import (
    MS,
    OK,
    READY,
    T0,
    YES,
    begin_dial,
    commands,
    connect,
    forms,
    info,
    lose,
    make_engine,
    opened,
    receive,
    set_round,
    take,
    verbs,
)

from redlock_fast._protocol.connection.dial import LookupResult
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.timeouts import Timeouts
from redlock_fast._protocol.wire.commands import ACQUIRE, EXTEND, LOCKED, OWNED, RELEASE

MASTERS = ["redis://127.0.0.1:7001", "redis://127.0.0.1:7002", "redis+cluster://127.0.0.1:7003"]
SLOTS = (0, 8191, ("127.0.0.1", 7003)), (8192, 16383, ("127.0.0.1", 7004))
TABLE = b"*2\r\n" + b"".join(
    b"*3\r\n:%d\r\n:%d\r\n*3\r\n$9\r\n127.0.0.1\r\n:%d\r\n$4\r\n%d\r\n" % (first, last, port, port)
    for first, last, (_, port) in SLOTS
)
# Keys that hash to the Cluster's two shards, nodes 2 and 3. Nodes 0 and 1 are standalone servers.
ON_2, ON_3 = b"b", b"a"


def look_up(request):
    result = LookupResult()
    result.places, result.slots = ((socket.AF_INET, SLOTS[0][2]),), SLOTS
    result.members, result.hostnames, result.done = frozenset([b"7003", b"7004"]), {}, True
    return result


def connect_shard(engine, i, now):
    begin_dial(engine, i, now)
    opened(engine, i, now)
    for reply in b":7\r\n", info(f"run {i}", redis_mode="cluster"), TABLE:
        take(engine, i)
        receive(engine, i, reply, now)
    assert engine.topology.nodes[i].state == READY


def engine_without_node_3():
    engine = make_engine(masters=MASTERS, timeouts=Timeouts.adaptive())
    engine.topology.resolve, engine.warming = look_up, True
    for i in (0, 1):
        connect(engine, i)
    connect_shard(engine, 2, T0)
    begin_dial(engine, 3, T0)
    return engine


def grant(engine, round, now):
    """Reply OK to the SETs that are queued. Returns the nodes that had one."""
    asked = [i for i in range(len(engine.topology.nodes)) if verbs(take(engine, i)) == ["SET"]]
    for i in asked:
        receive(engine, i, OK, now)
    if round.ended:
        assert round.verdict() == YES
        engine.finish(round)
    return asked


def test_a_hung_shard_delays_only_the_first_acquire_of_a_key_on_that_shard():
    """Successful acquires on the healthy shard must not make later ones wait for the hung shard."""
    engine = engine_without_node_3()
    first = set_round(3, ON_3)
    engine.start(first, T0)
    assert grant(engine, first, T0) == []
    now = T0 + 50 * MS
    engine.tick(now)
    assert grant(engine, first, now) == [0, 1]
    for key, nodes in [(ON_2, [0, 1, 2]), (ON_3, [0, 1])] * 2:
        round = set_round(3, key)
        engine.start(round, now)
        assert grant(engine, round, now) == nodes
        assert round.ended


def test_a_shard_is_waited_for_again_after_all_connections_were_closed():
    engine = engine_without_node_3()
    first = set_round(3, ON_3)
    engine.start(first, T0)
    connect_shard(engine, 3, T0)
    assert grant(engine, first, T0) == [0, 1, 3]
    now = T0 + 300_000 * MS
    for i in range(4):
        lose(engine, i, "closed", "idle", now)
    second = set_round(3, ON_3)
    engine.start(second, now)
    for i in (0, 1):
        connect(engine, i, now + 10 * MS)
    assert grant(engine, second, now + 11 * MS) == []
    connect_shard(engine, 3, now + 13 * MS)
    assert grant(engine, second, now + 14 * MS) == [0, 1, 3]


def test_a_split_vote_waits_for_a_healthy_shard_but_not_for_a_silent_one():
    engine = engine_without_node_3()
    connect_shard(engine, 3, T0)
    for now, key, ends in (
        (T0, ON_3, False),
        (T0 + 60 * MS, ON_3, True),
        (T0 + 61 * MS, ON_2, False),
    ):
        engine.tick(now)
        engine.start(round := set_round(3, key), now)
        receive(engine, 0, OK, now)
        receive(engine, 1, b"$-1\r\n", now)
        assert (round.ended, round.outcomes()[2][0]) == (ends, "suspect" if ends else None)
        engine.finish(round)


def engine_with_a_gap_in_its_first_table():
    """Only the first lookup reports no node for the slots of node 3. Also returns the lookups."""
    lookups = []

    def resolve(request):
        lookups.append(result := look_up(request))
        if len(lookups) == 1:
            result.slots = SLOTS[:1]
        return result

    engine = make_engine(masters=MASTERS, timeouts=Timeouts.adaptive())
    engine.topology.resolve, engine.warming = resolve, True
    for i in (0, 1):
        connect(engine, i)
    connect_shard(engine, 2, T0)
    return engine, lookups


def test_an_acquire_of_a_slot_without_a_node_has_the_table_looked_up_again_soon():
    for key, expected in (ON_2, 1), (ON_3, 2):
        engine, lookups = engine_with_a_gap_in_its_first_table()
        engine.start(round := set_round(3, key), T0)
        grant(engine, round, T0)
        assert round.ended
        engine.tick(T0 + 500 * MS)
        assert len(lookups) == expected


def lookups_in_ten_seconds(engine, start):
    """Count the lookups of a client that keeps locking on node 2, and never on node 3."""
    lookups = []
    engine.topology.resolve = lambda request: lookups.append(request) or look_up(request)
    for now in range(start, start + 10_000 * MS, 100 * MS):
        engine.tick(now)
        engine.start(round := set_round(3, ON_2), now)
        assert grant(engine, round, now) == [0, 1, 2]
    return len(lookups)


def test_an_unused_node_that_has_returned_is_healthy():
    engine = engine_without_node_3()
    lose(engine, 3, "refused", "connection refused", T0)
    connect_shard(engine, 3, T0 + 100 * MS)
    lookups_in_ten_seconds(engine, T0 + 100 * MS)
    assert [event[1] for event in engine.events] == ["refused", "recovered"]
    assert lookups_in_ten_seconds(engine, T0 + 10_100 * MS) == 2


def test_an_idle_node_that_has_refused_an_extension_is_not_logged_as_recovered():
    engine = engine_without_node_3()
    connect_shard(engine, 3, T0)
    engine.start(round := Round(EXTEND, 3, [ON_3], [b"t"], 60_000), T0)
    for i, reply in (3, b"-NOREPLICAS too few\r\n"), (0, b":1\r\n"), (1, b":1\r\n"):
        take(engine, i)
        receive(engine, i, reply, T0)
    engine.finish(round)
    lookups_in_ten_seconds(engine, T0)
    assert [event[1] for event in engine.events] == ["NOREPLICAS"]


def test_a_release_of_a_slot_without_a_node_is_sent_once_the_slot_has_one():
    engine, _ = engine_with_a_gap_in_its_first_table()
    engine.start(round := Round(RELEASE, 3, [ON_3], [b"t"], -1), T0)
    for i in (0, 1):
        take(engine, i)
        receive(engine, i, b":1\r\n", T0)
    engine.finish(round)
    now = T0 + 500 * MS
    engine.tick(now)
    engine.tick(now)  # the first tick starts the lookup, and the second applies its result
    connect_shard(engine, 3, now)
    assert forms(take(engine, 3)) == ["release!"]


class Mallinfo2(ctypes.Structure):
    """glibc's malloc statistics, of which `uordblks` is the bytes in use."""

    _fields_ = (
        ("before", ctypes.c_size_t * 7),
        ("uordblks", ctypes.c_size_t),
        ("after", ctypes.c_size_t * 2),
    )


@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "mallinfo2"), reason="needs glibc 2.33")
def test_batches_that_fail_on_a_shard_leak_no_memory():
    mallinfo2 = ctypes.CDLL(None).mallinfo2
    mallinfo2.restype = Mallinfo2
    keys = [b"{%s}%d" % (ON_3, i) for i in range(500)]
    batches = 50  # enough to outweigh malloc's own caches, which vary by a few KB

    def fail_a_batch():
        engine = engine_without_node_3()
        connect_shard(engine, 3, T0)
        engine.start(round := Round(LOCKED, 3, keys, [b""] * len(keys)), T0)
        for i in (3, 2, 1, 0):
            lose(engine, i, "closed", "reset", T0)
        engine.finish(round)

    growth = []
    for _ in range(5):
        before = mallinfo2().uordblks
        for _ in range(batches):
            fail_a_batch()
        gc.collect()
        growth.append((mallinfo2().uordblks - before) / batches)
    # The median ignores caches that fill once, and the allocations of other threads.
    assert statistics.median(growth) < len(keys)


@pytest.mark.parametrize(("token", "waits"), [(b"released", True), (b"other", False)])
def test_a_query_waits_only_for_its_own_tokens_delete_on_a_connecting_shard(token, waits):
    """The query's reply allows a chosen token to be set again, which a late delete would undo."""
    engine = engine_without_node_3()
    release, query = Round(RELEASE, 3, [ON_3], [b"released"]), Round(OWNED, 3, [ON_2], [token])
    engine.start(release, T0)
    engine.start(query, T0)
    assert len(verbs(take(engine, 2))) == (0 if waits else 1)
    connect_shard(engine, 3, T0)
    engine.tick(T0)
    assert len(verbs(take(engine, 3))) == 1
    receive(engine, 3, b":1\r\n", T0)
    engine.tick(T0)
    assert len(verbs(take(engine, 2))) == (1 if waits else 0)


def test_a_batch_waits_for_a_connecting_shard():
    engine = engine_without_node_3()
    batch = Round(ACQUIRE, 3, [ON_2, ON_3], [b"t", b"u"], 10_000)
    engine.start(batch, T0)
    engine.tick(T0 + MS)
    assert [verbs(take(engine, i)) for i in range(3)] == [[], [], []]
    connect_shard(engine, 3, T0 + MS)
    assert [verbs(take(engine, i)) for i in (2, 3)] == [["SET"], ["SET"]]


def test_an_extension_follows_a_shorter_one_that_was_resent_to_the_slots_former_node():
    """If the shorter one ran last, the key would expire while its holder counts on it."""
    engine = engine_without_node_3()
    connect_shard(engine, 3, T0)
    moved = b"-MOVED 3300 127.0.0.1:7004\r\n"  # the slot of ON_2
    other = set_round(3, ON_2)
    short, long = (Round(EXTEND, 3, [ON_2], [b"held"], ttl) for ttl in (1000, 9000))
    for round in other, short:
        engine.start(round, T0)
    assert verbs(take(engine, 2)) == ["SET", "extend"]
    receive(engine, 2, moved, T0)
    engine.tick(T0)
    assert verbs(take(engine, 3)) == ["SET"]
    receive(engine, 2, b"-NOSCRIPT\r\n", T0)
    assert verbs(take(engine, 2)) == ["extend"]
    for i in (0, 1):  # a lock's ttl changes only after its last extension has ended
        take(engine, i)
        receive(engine, i, OK + b":1\r\n", T0)
    assert short.ended
    engine.start(long, T0)
    engine.tick(T0)
    assert verbs(take(engine, 3)) == []
    receive(engine, 2, moved, T0)
    engine.tick(T0)
    assert [command[-1] for command in commands(take(engine, 3))] == [b"9000"]


def test_a_set_that_never_reached_its_shard_is_not_deleted_there():
    engine = engine_without_node_3()
    attempt = set_round(3, ON_3)
    engine.start(attempt, T0)
    now = T0 + 50 * MS
    engine.tick(now)
    assert [verbs(take(engine, i)) for i in (0, 1)] == [["SET"], ["SET"]]
    engine.abandon(attempt)
    engine.clean_up(attempt)
    engine.tick(now)
    connect_shard(engine, 3, now)
    engine.tick(now)
    assert [verbs(take(engine, i)) for i in (0, 1, 3)] == [["release"], ["release"], []]
