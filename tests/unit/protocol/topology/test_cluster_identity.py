"""The step of the handshake that shows whether a server is in the Cluster."""

import socket
from functools import partial

import pytest
from support.world import GREETING, READY, T0, info, make_engine, resp

from redlock_fast._protocol.connection.dial import LookupResult

ENDPOINT = "127.0.0.1", 7001


def table(*ids):
    nodes = [b"*3\r\n$9\r\n127.0.0.1\r\n:7001\r\n$1\r\n%s\r\n" % each for each in ids]
    return b"*1\r\n*%d\r\n:0\r\n:16383\r\n%s" % (2 + len(ids), b"".join(nodes))


def ask(question, ids=(b"a", b"b", b"c")):
    answer = LookupResult()
    answer.places, answer.slots = ((socket.AF_INET, ENDPOINT),), ((0, 16383, ENDPOINT),)
    answer.members, answer.hostnames, answer.done = frozenset(ids), {}, True
    return answer


def shake_hands(*pieces, ask=ask):
    """Connect to a Cluster with the node IDs a, b and c, and return the connection.

    The server's reply to CLUSTER SLOTS arrives as the chunks `pieces`.
    """
    engine = make_engine(masters=["redis+cluster://127.0.0.1:7001"])
    engine.topology.resolve, engine.warming = ask, True
    for _ in range(2):
        engine.tick(T0)
    connection = engine.topology.to_open(0, False, True, T0)
    engine.topology.address_for(connection, T0)
    connection.connected(T0)
    for data in b":7\r\n", info("run", redis_mode="cluster"), *pieces:
        assert connection.state == GREETING
        sent = connection.take()
        assert data is not pieces[0] or sent == resp("CLUSTER", "SLOTS")
        engine.feed(connection, data, len(data), T0)
        engine.parse_fed()
    return connection


def test_a_cluster_slots_reply_split_at_any_byte_completes_the_handshake():
    reply = table(b"a", b"b")
    for cut in range(1, len(reply)):
        assert shake_hands(reply[:cut], reply[cut:]).state == READY


def test_a_server_that_lists_only_half_of_the_known_nodes_is_rejected():
    assert shake_hands(table(b"a"), ask=partial(ask, ids=[b"a", b"b"])).outcome == "unresolved"


@pytest.mark.parametrize(
    ("reply", "outcome"),
    [
        (table(b"x", b"y"), "unresolved"),
        (table(b"a", b"x", b"y"), "unresolved"),
        (table(b"a"), "unresolved"),
        (b"*0\r\n", "unresolved"),
        (b"-ERR This instance has cluster support disabled\r\n", "unresolved"),
        (b"-NOPERM this user has no permissions to run the 'cluster|slots' command\r\n", "CONFIG"),
        (b"-LOADING x\r\n", "LOADING"),
        (table(b"a") + b"+OK\r\n", "PROTO"),
        (b"*1\r\n:1\r\n", "PROTO"),
        (b"*-1\r\n", "PROTO"),
        (b"*x\r\n", "PROTO"),
        (b"+OK\r\n", "PROTO"),
    ],
)
def test_a_foreign_or_invalid_cluster_slots_reply_fails_the_handshake(reply, outcome):
    connection = shake_hands(reply)
    assert (connection.state != READY, connection.outcome) == (True, outcome)
