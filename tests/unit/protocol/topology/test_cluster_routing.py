"""Where and when a Cluster's commands are sent, and when its slot table is looked up (rule 18)."""

import socket

import pytest
from support.fakes import resp
from support.world import (
    MS,
    NO_QUORUM,
    OK,
    OURS,
    READY,
    T0,
    YES,
    begin_dial,
    commands,
    forms,
    info,
    lose,
    make_engine,
    opened,
    outcome,
    receive,
    stats_of,
    take,
    verbs,
)

from redlock_fast._protocol.connection.dial import LookupResult
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.wire.commands import ACQUIRE, EXTEND, OWNED, RELEASE

HOST = "127.0.0.1"
A, B, C = 7001, 7002, 7003  # the ports of the nodes
ON_A, ON_B = b"b", b"a"  # keys in the slots 3300 and 15495
SLOTS = (0, 8191, (HOST, A)), (8192, 16383, (HOST, B))
TABLE = resp([[first, last, [HOST, port, str(port)]] for first, last, (_, port) in SLOTS])
MOVED, ASK = (b"-%s 3300 127.0.0.1:7002\r\n" % kind for kind in (b"MOVED", b"ASK"))
NOSCRIPT = b"-NOSCRIPT\r\n"


class Cluster:
    """An engine whose only master is a Cluster, with connections to the nodes in `connected`.

    Attributes:
        found: the attributes of the next lookups' results.
        lookups: (request, result) of each lookup after the first.
    """

    def __init__(self, slots=SLOTS, connected=(A, B)):
        self.now = T0
        self.found = {"slots": slots, "members": frozenset([b"7001", b"7002"]), "done": True}
        self.lookups = []
        self.engine = make_engine(masters=[f"redis+cluster://{HOST}:{A}"], patience_ms=60_000)
        self.engine.topology.resolve, self.engine.warming = self._look_up, True
        self.wait(0)
        self.lookups.clear()
        for port in connected:
            self.connect(port)

    def _look_up(self, request):
        result = LookupResult()
        result.places, result.hostnames = ((socket.AF_INET, (HOST, A)),), {}
        for name, value in self.found.items():
            setattr(result, name, value)
        self.lookups.append((request, result))
        return result

    @property
    def endpoints(self):
        return [node.locator.endpoint for node in self.engine.topology.nodes]

    def index(self, port):
        return self.endpoints.index((HOST, port))

    def node(self, port):
        return self.engine.topology.nodes[self.index(port)]

    def connect(self, port, run_id=None):
        begin_dial(self.engine, self.index(port), self.now)
        self.node(port).connection.local = "127.0.0.1:50000"
        opened(self.engine, self.index(port), self.now)
        for reply in b":7\r\n", info(run_id or f"run {port}", redis_mode="cluster"), TABLE:
            self.take(port)
            self.reply(port, reply)
        assert self.node(port).state == READY

    def cut(self, port):
        lose(self.engine, self.index(port), "closed", "reset", self.now)

    def take(self, port):
        return take(self.engine, self.index(port))

    def sent(self, port):
        return verbs(self.take(port))

    def reply(self, port, data):
        receive(self.engine, self.index(port), data, self.now)

    def start(self, kind, key=ON_A, token=b"t", ttl_ms=1000):
        round = Round(kind, 1, [key], [token], ttl_ms if kind in (ACQUIRE, EXTEND) else -1)
        self.engine.start(round, self.now)
        return round

    def wait(self, ms):
        """Advance the clock. The first tick may begin a lookup, and the second applies it."""
        self.now += ms * MS
        self.engine.tick(self.now)
        self.engine.tick(self.now)

    def move(self, slots):
        """Have the next routine lookup find this table."""
        self.found["slots"] = slots
        self.wait(5000)

    def lost_ttl_ms(self, key=ON_A):
        return self.engine.topology.lost_ttl_ms(key, b"t", T0)


@pytest.mark.parametrize("kind", [ACQUIRE, EXTEND, OWNED])
def test_a_round_that_awaits_a_replaced_node_may_be_repeated_on_the_new_primary(kind):
    cluster = Cluster()
    cluster.wait(4990)
    round = cluster.start(kind)
    assert cluster.sent(A)
    cluster.found["slots"] = ((0, 16383, (HOST, B)),)
    while (HOST, A) in cluster.endpoints and not round.ended:
        cluster.wait(10)
    assert (round.verdict(), outcome(round), round.may_retry) == (NO_QUORUM, "MOVED", True)


# -- redirects -------------------------------------------------------------------------------------


@pytest.mark.parametrize("address", [b"127.0.0.1:7002", b":7002"])
@pytest.mark.parametrize(
    ("kind", "expected", "next_port"), [(b"MOVED", ["SET"], B), (b"ASK", ["ASKING", "SET"], A)]
)
def test_a_redirect_is_followed_and_only_moved_is_remembered(kind, address, expected, next_port):
    cluster = Cluster()
    round = cluster.start(ACQUIRE)
    (command,) = commands(cluster.take(A))
    cluster.reply(A, b"-%s 3300 %s\r\n" % (kind, address))
    data = cluster.take(B)
    assert (verbs(data), commands(data)[-1]) == (expected, command)
    cluster.reply(B, OK * len(expected))
    assert round.verdict() == YES
    cluster.start(ACQUIRE, token=b"next")
    assert cluster.sent(next_port) == ["SET"]


@pytest.mark.parametrize(
    "endpoint", [("10.0.0.9", B), ("::1", B), ("node.test", B), (HOST, 1), (HOST, 65535)]
)
def test_a_redirect_to_an_unknown_node_adds_that_node(endpoint):
    cluster = Cluster()
    cluster.start(ACQUIRE)
    cluster.reply(A, "-MOVED 3300 {}:{}\r\n".format(*endpoint).encode())
    assert cluster.endpoints == [(HOST, A), (HOST, B), endpoint]


@pytest.mark.parametrize("kind", [b"MOVED", b"ASK"])
@pytest.mark.parametrize(
    "rest", [b"3300", b"3300 ?:7002", b"3300 h:", b"3300 h:x", b"3300 h:0", b"3300 h:65536"]
)
def test_a_redirect_without_a_usable_address_is_retried_on_its_sender_and_then_fails(kind, rest):
    cluster = Cluster()
    round = cluster.start(ACQUIRE)
    for _ in range(4):
        assert cluster.sent(A) == ["SET"]
        cluster.reply(A, b"-%s %s\r\n" % (kind, rest))
    assert (round.verdict(), cluster.sent(A)) == (NO_QUORUM, [])
    assert cluster.endpoints == [(HOST, A), (HOST, B)]


@pytest.mark.parametrize("redirect", [MOVED, ASK])
@pytest.mark.parametrize(("kind", "follows"), [(ACQUIRE, False), (EXTEND, False), (RELEASE, True)])
def test_only_a_delete_follows_a_redirect_once_its_caller_has_gone(redirect, kind, follows):
    cluster = Cluster()
    cluster.engine.finish(cluster.start(kind))
    cluster.reply(A, redirect)
    assert cluster.sent(B)[-1:] == (["release"] if follows else [])


def test_a_delete_that_is_redirected_too_often_is_sent_again_after_a_lookup():
    cluster = Cluster()
    cluster.start(RELEASE)
    for here, there in [(A, B), (B, A)] * 2:
        assert cluster.sent(here) == ["release"]
        cluster.reply(here, b"-MOVED 3300 127.0.0.1:%d\r\n" % there)
    assert cluster.sent(A) == []
    cluster.wait(100)
    assert cluster.sent(A) == ["release"]


def test_a_lookup_that_finds_the_old_table_again_undoes_a_moved_redirect():
    cluster = Cluster()
    cluster.start(ACQUIRE)
    cluster.reply(A, MOVED)
    cluster.wait(100)
    cluster.start(EXTEND, token=b"other")
    assert cluster.sent(A) == ["SET", "extend"]


def test_a_command_that_is_routed_anew_after_an_ask_redirect_is_sent_without_asking():
    cluster = Cluster(connected=[A])
    cluster.start(ACQUIRE)
    cluster.take(A)
    cluster.reply(A, ASK)
    cluster.move(((0, 4000, (HOST, A)), (4001, 16383, (HOST, B))))
    assert cluster.sent(A) == ["SET"]


def test_a_script_that_was_redirected_is_sent_with_its_text_again():
    cluster = Cluster()
    cluster.start(EXTEND)
    cluster.reply(A, MOVED)
    cluster.start(EXTEND, b"c")  # another slot of A
    assert forms(cluster.take(A)) == ["extend!", "extend!"]


def test_a_node_that_is_announced_under_a_second_address_is_used_there_too():
    cluster = Cluster()
    round = cluster.start(EXTEND)
    cluster.reply(A, b"-MOVED 3300 127.0.0.1:7003\r\n")
    cluster.connect(C, run_id=f"run {B}")
    assert cluster.sent(C) == ["extend"]
    cluster.reply(C, OURS)
    assert round.verdict() == YES


# -- the order of one lock's commands --------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "token", "waits"),
    [
        (EXTEND, b"t", True),
        (OWNED, b"t", True),
        (EXTEND, b"other", False),
        (ACQUIRE, b"t", False),
        (RELEASE, b"t", False),
    ],
)
def test_a_silent_former_node_delays_only_extensions_and_queries_of_its_locks(kind, token, waits):
    cluster = Cluster()
    cluster.start(ACQUIRE, token=b"redirected")
    cluster.engine.finish(cluster.start(EXTEND))
    cluster.reply(A, MOVED)
    assert cluster.sent(B) == ["SET"]
    round = cluster.start(kind, token=token)
    cluster.move(((0, 0, (HOST, A)), (1, 16383, (HOST, B))))
    assert len(cluster.sent(B)) == (not waits)
    cluster.reply(A, MOVED)
    assert (len(cluster.sent(B)), round.ended) == (waits, False)


def test_an_extension_waits_for_an_earlier_one_that_followed_an_ask_redirect():
    cluster = Cluster()
    earlier = cluster.start(EXTEND)
    cluster.take(A)
    cluster.reply(A, ASK)
    cluster.engine.finish(earlier)
    cluster.start(EXTEND, ttl_ms=9000)
    assert cluster.sent(A) == []
    cluster.reply(B, OK + OURS)
    assert cluster.sent(A) == ["extend"]


def test_an_extension_does_not_wait_for_an_earlier_one_on_its_own_connection():
    cluster = Cluster()
    cluster.engine.finish(cluster.start(EXTEND))
    cluster.move(((0, 4000, (HOST, A)), (4001, 16383, (HOST, B))))  # A loses other slots
    cluster.start(EXTEND)
    assert cluster.sent(A) == ["extend", "extend"]


@pytest.mark.parametrize("port", [A, B])
def test_a_query_waits_for_the_reply_to_a_delete_of_its_lock(port):
    """The delete could still be redirected, and would then run after the query."""
    cluster = Cluster()
    cluster.start(RELEASE)
    cluster.take(A)
    if port == B:
        cluster.reply(A, ASK)
    cluster.start(OWNED)
    assert cluster.sent(A) == []
    cluster.reply(port, OK * (port == B) + OURS)
    assert cluster.sent(A) == ["look"]


def test_a_waiting_query_does_not_overtake_a_delete_that_is_redirected():
    cluster = Cluster(connected=[A])
    cluster.start(RELEASE)
    cluster.take(A)
    cluster.start(OWNED)
    cluster.reply(A, ASK)
    assert cluster.sent(A) == []
    cluster.connect(B)
    assert (cluster.sent(A), cluster.sent(B)) == ([], ["ASKING", "release"])


def test_an_extension_follows_an_ask_redirect_without_waiting_for_later_commands():
    cluster = Cluster()
    cluster.start(EXTEND)
    cluster.engine.finish(cluster.start(EXTEND))
    cluster.reply(A, ASK)
    assert cluster.sent(B) == ["ASKING", "extend"]


def test_an_extension_does_not_wait_for_a_former_node_that_is_disconnected():
    cluster = Cluster()
    cluster.start(ACQUIRE, token=b"redirected")
    cluster.engine.finish(cluster.start(EXTEND))
    cluster.reply(A, MOVED)
    cluster.cut(A)
    cluster.start(EXTEND)
    assert cluster.sent(B) == ["SET", "extend"]


@pytest.mark.parametrize(("kind", "expected"), [(OWNED, []), (EXTEND, ["extend"])])
@pytest.mark.parametrize("delete", ["parked", "pending", "unrouted", "pending without a node"])
def test_an_unsent_delete_of_a_token_delays_its_queries_but_not_its_other_locks(
    delete, kind, expected
):
    """A drop-in's caller may choose one token for several names."""
    cluster = Cluster(SLOTS if delete in ("parked", "pending") else SLOTS[:1], connected=[A])
    if delete == "pending":
        cluster.connect(B)
    elif delete == "unrouted":
        cluster.wait(2000)  # the table is no longer fresh, so the delete waits for a lookup
    cluster.start(RELEASE, ON_B)
    if delete == "pending":
        cluster.cut(B)
    cluster.start(kind)
    assert cluster.sent(A) == expected


# -- commands that are lost on a slot's former node ------------------------------------------------


@pytest.mark.parametrize(
    ("events", "lost_ms"),
    [
        ("cut", FOREVER),  # the next connection to A kills the old one before any other command
        ("move cut", 1000),
        ("cut move", 1000),
        ("noscript cut", FOREVER),
        ("move noscript cut", 1000),
    ],
)
def test_a_lost_extension_is_in_doubt_at_once_only_if_its_slot_has_moved(events, lost_ms):
    cluster = Cluster()
    cluster.start(EXTEND)
    for event in events.split():
        if event == "cut":
            cluster.cut(A)
        elif event == "move":
            cluster.move(((0, 0, (HOST, A)), (1, 16383, (HOST, B))))
        else:
            cluster.reply(A, NOSCRIPT)
    assert cluster.lost_ttl_ms() == lost_ms


def test_an_extension_that_is_lost_after_an_ask_redirect_is_in_doubt_at_once():
    cluster = Cluster()
    cluster.start(EXTEND)
    cluster.reply(A, ASK)
    cluster.cut(B)
    assert cluster.lost_ttl_ms() == 1000


def test_a_move_causes_no_doubt_about_an_extension_that_was_lost_before_a_restart():
    cluster = Cluster()
    cluster.start(EXTEND)
    cluster.cut(A)
    cluster.connect(A, "restarted")
    cluster.move(((0, 4000, (HOST, A)), (4001, 16383, (HOST, B))))
    assert cluster.lost_ttl_ms() == FOREVER


def test_a_move_causes_no_doubt_once_the_commands_before_it_have_their_replies():
    cluster = Cluster()
    cluster.start(ACQUIRE, token=b"earlier")
    cluster.move(((0, 4000, (HOST, A)), (4001, 16383, (HOST, B))))
    cluster.start(EXTEND)
    cluster.reply(A, OK)
    cluster.cut(A)
    assert cluster.lost_ttl_ms() == FOREVER


# -- the limits of a connection --------------------------------------------------------------------


def test_a_large_batch_of_extensions_waits_for_room_instead_of_overloading_its_connection():
    cluster, count = Cluster(), 8200
    keys = [b"{%s}%d" % (ON_A, i) for i in range(count)]
    cluster.engine.start(round := Round(EXTEND, 1, keys, [b"t"] * count, 1000), T0)
    for expected in 4096, 4096, 8:
        cluster.wait(0)
        assert cluster.take(A).count(b"{%s}" % ON_A) == expected
        cluster.reply(A, OURS * expected)
    assert round.verdicts().count(YES) == count


@pytest.mark.parametrize(("unsent", "at_once"), [(0, 4), (1 << 19, 2), (1 << 20, 0)])
def test_extensions_wait_while_a_megabyte_is_unsent(unsent, at_once):
    cluster = Cluster()
    cluster.node(A).connection.unsent = unsent
    keys = [b"{%s}%d" % (ON_A, i) + bytes(1 << 18) for i in range(5)]
    cluster.engine.start(Round(EXTEND, 1, keys, [b"t"] * 5, 1000), T0)
    assert len(cluster.sent(A)) == at_once
    cluster.node(A).connection.unsent = 0
    cluster.wait(0)
    assert len(cluster.sent(A)) == min(5 - at_once, 4)


# -- slots without a node --------------------------------------------------------------------------


def test_a_command_fails_at_once_if_a_fresh_table_has_no_node_for_it():
    cluster = Cluster(SLOTS[:1], connected=[A])
    cluster.wait(999)
    round = cluster.start(EXTEND, ON_B)
    assert (round.verdict(), outcome(round)) == (NO_QUORUM, "CLUSTERDOWN")


def test_a_command_for_a_node_beyond_the_limit_fails_as_an_error_of_configuration():
    cluster = Cluster(tuple((slot, slot, (HOST, 10_000 + slot)) for slot in range(224)), ())
    assert outcome(cluster.start(EXTEND, ON_B)) == "CONFIG"


@pytest.mark.parametrize("table", ["old", "being looked up"])
def test_a_command_without_a_node_waits_for_a_newer_table(table):
    cluster = Cluster(SLOTS[:1], connected=[A])
    cluster.found |= {"slots": ((0, 16383, (HOST, A)),), "done": False}
    if table == "old":
        cluster.wait(1000)
    else:
        cluster.start(ACQUIRE, ON_B, b"failed")
        cluster.wait(100)
    cluster.start(EXTEND, ON_B)
    cluster.wait(0)
    ((_, result),) = cluster.lookups
    result.done = True
    cluster.wait(0)
    assert cluster.sent(A) == ["extend"]


@pytest.mark.parametrize(("kind", "deletes"), [(ACQUIRE, 0), (RELEASE, 1)])
def test_only_a_delete_waits_for_a_lookup_once_its_caller_has_gone(kind, deletes):
    cluster = Cluster(SLOTS[:1], connected=[A])
    cluster.found["done"] = False
    cluster.wait(5000)
    cluster.engine.finish(cluster.start(kind, ON_B))
    cluster.wait(0)
    assert stats_of(cluster.engine)["masters"][0]["pending_deletes"] == deletes
    assert cluster.engine.has_deletes() == bool(deletes)


# -- lookups of the slot table ---------------------------------------------------------------------


@pytest.mark.parametrize(
    ("replies", "lookups"), [([MOVED], 1), ([ASK], 0), ([MOVED, ASK], 1), ([b"-ASK 1 ?:1\r\n"], 1)]
)
def test_the_table_is_looked_up_soon_after_any_redirect_but_a_valid_ask(replies, lookups):
    """The native renewer follows no redirect, so it needs the new table for the other slots."""
    cluster = Cluster()
    for i in range(len(replies)):
        cluster.start(ACQUIRE, token=b"%d" % i)
    cluster.reply(A, b"".join(replies))
    cluster.wait(100)
    assert len(cluster.lookups) == lookups


def test_a_command_that_only_waits_for_its_connection_causes_no_lookup():
    cluster = Cluster(connected=[A])
    cluster.start(RELEASE, ON_B)
    cluster.wait(100)
    assert cluster.lookups == []


def test_while_a_node_fails_the_seeds_confirm_the_cluster_every_5_s_but_not_at_first():
    """The first lookups must be fast. Later ones must notice that the Cluster was replaced."""
    cluster = Cluster(connected=[A])
    cluster.wait(5000)  # a routine lookup
    cluster.lookups.clear()
    cluster.wait(4900)
    lose(cluster.engine, cluster.index(B), "refused", "connection refused", cluster.now)
    began_ms, confirmed_ms = [], []
    for ms in range(0, 6000, 100):
        if cluster.lookups:
            request, _ = cluster.lookups.pop()
            assert request.expected is None
            began_ms.append(ms)
            confirmed_ms += [ms] * request.majority
        cluster.wait(100)
    assert began_ms[:7] == [0, 100, 300, 600, 1000, 1500, 2000]
    assert confirmed_ms == [300, 5500]


def test_one_seed_may_confirm_the_table_in_use_but_not_the_result_of_a_failed_lookup():
    cluster = Cluster()
    for failure in "", "timeout", "", "":
        cluster.found["outcome"] = failure
        cluster.wait(5000)
    requests, results = zip(*cluster.lookups, strict=True)
    assert [request.expected for request in requests[1:]] == [results[0], None, results[2]]
    assert all(request.majority for request in requests)


def test_another_cluster_that_a_minority_of_seeds_names_is_used_only_after_2_s_in_a_row():
    cluster = Cluster()
    ours = dict(cluster.found, minority=False)
    other = {"slots": ((0, 16383, (HOST, C)),), "members": frozenset([b"x"]), "minority": True}
    for found, ms in (other, 5000), (ours, 1000), (other, 5000), (other, 1900):
        cluster.found |= found
        cluster.wait(ms)
        assert cluster.endpoints == [(HOST, A), (HOST, B)]
    cluster.wait(100)
    assert cluster.endpoints == [(HOST, C)]
