"""A Cluster has one vote, although the items of a round go to different nodes (rule 18)."""

import socket

import pytest
from support.world import (
    EXTEND,
    MS,
    OURS,
    OWNED,
    READY,
    RELEASE,
    T0,
    begin_dial,
    connect,
    connection_of,
    end_lingering,
    info,
    lose,
    make_engine,
    opened,
    receive,
    take,
    verbs,
)

from redlock_fast._io.native_renewer import NativeRenewer
from redlock_fast._io.reactor.reactor import Reactor
from redlock_fast._protocol.connection.dial import LookupResult
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.timeouts import Timeouts
from redlock_fast._protocol.wire.commands import ACQUIRE

SERVERS = ["redis://127.0.0.1:7001", "redis://127.0.0.1:7002"]
CLUSTER = "redis+cluster://127.0.0.1:7003"
SLOTS = (0, 8191, ("127.0.0.1", 7003)), (8192, 16383, ("127.0.0.1", 7004))
TABLE = b"*2\r\n" + b"".join(
    b"*3\r\n:%d\r\n:%d\r\n*3\r\n$9\r\n127.0.0.1\r\n:%d\r\n$4\r\n%d\r\n" % (first, last, port, port)
    for first, last, (_, port) in SLOTS
)
KEYS = [b"b", b"a"]  # on a Cluster's first and second node


def look_up(request):
    result = LookupResult()
    result.places, result.slots = ((socket.AF_INET, SLOTS[0][2]),), SLOTS
    result.members, result.hostnames, result.done = frozenset([b"7003", b"7004"]), {}, True
    return result


def connect_shard(engine, i):
    begin_dial(engine, i, T0)
    opened(engine, i, T0)
    for reply in b":7\r\n", info(f"run {i}", redis_mode="cluster"), TABLE:
        take(engine, i)
        receive(engine, i, reply, T0)
    assert engine.topology.nodes[i].state == READY


def engine_with(masters):
    """An engine that knows the slots of its Clusters, and is connected to its other masters."""
    engine = make_engine(masters=masters, timeouts=Timeouts.adaptive())
    engine.topology.resolve, engine.warming = look_up, True
    for i, url in enumerate(masters):
        if url in SERVERS:
            connect(engine, i)
    for _ in "start the lookups", "apply their results":
        engine.tick(T0)
    return engine


def test_a_cluster_has_not_confirmed_an_item_that_never_reached_its_node():
    engine = engine_with([*SERVERS, CLUSTER])
    connect_shard(engine, 2)
    end_lingering(engine)
    engine.start(round := Round(EXTEND, 3, KEYS, [b"t", b"t"], 1000), T0)
    receive(engine, 2, OURS, T0)
    for i in 0, 1:
        receive(engine, i, 2 * OURS, T0)
    engine.finish(round)
    assert [round.granted(item, FOREVER) for item in (0, 1)] == [0b111, 0b011]


def test_each_cluster_whose_connection_broke_votes_once_on_a_repeated_delete():
    engine = engine_with([*SERVERS, CLUSTER, "redis+cluster://127.0.0.1:7004", "redis://[::1]:7"])
    shards = [
        engine.topology.nodes.index(engine.topology.masters[i].owner_of(b"b")) for i in (2, 3)
    ]
    for i in shards:
        connect_shard(engine, i)
    engine.start(round := Round(RELEASE, 5, [b"b"], [b"t"]), T0)
    for i in shards:
        lose(engine, i, "closed", "reset", T0)
    for i in shards:
        connect_shard(engine, i)
        assert verbs(take(engine, i)) == ["release"]
        receive(engine, i, OURS, T0)
    assert round.votes() == (0, 0, 2)


def test_a_query_whose_token_is_far_longer_than_a_native_renewal_does_not_crash():
    engine = engine_with([CLUSTER])
    connect_shard(engine, 0)
    renewer = NativeRenewer(Reactor(engine))
    renewer.running = True  # so that it starts no real thread
    handle = renewer.renewal_handle(KEYS[0], b"t", 900, 0, FOREVER)
    handle.postpone(T0, 1)
    renewer.renew_due(T0)
    lose(engine, 1, "refused", "connection refused", T0)
    # The first item fills the batch's first chunk, and the second waits for its node. So the
    # longer token is never encoded, and its zeros take up no real memory.
    engine.start(Round(OWNED, 1, KEYS, [bytes(1 << 18), bytes(1 << 28)], -1), T0)
    assert verbs(take(engine, 0)) == ["extend", "look"]


@pytest.mark.parametrize(("kind", "limit_ms"), [(RELEASE, 10_000), (ACQUIRE, 30_000)])
def test_of_the_rounds_that_wait_for_a_node_only_a_release_shortens_its_handshake(
    certs, kind, limit_ms
):
    engine = engine_with([*SERVERS, certs.url(7003).replace("://", "+cluster://")])
    end_lingering(engine)
    engine.start(round := Round(kind, 3, KEYS[:1], [b"t"], 1000), T0)
    engine.finish(round)
    begin_dial(engine, 2, T0)
    connection = connection_of(engine, 2)
    opened(engine, 2, T0)
    for ms, is_open in (limit_ms - 10, True), (limit_ms, False):
        engine.tick(T0 + ms * MS)
        assert (connection_of(engine, 2) is connection) == is_open
