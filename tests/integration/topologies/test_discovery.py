"""Discovery against scripted Sentinels and nodes, for states that real ones have only briefly."""

import socket
import threading
import time
from functools import partial
from types import SimpleNamespace

import pytest
import redis.asyncio
import valkey.asyncio
from support.fakes import CLOSE, RESET, SILENCE, resp

from redlock_fast._config.masters import parse_masters
from redlock_fast._io.lookups import names, survey
from redlock_fast._io.lookups.discovery.cluster import find_slots
from redlock_fast._io.lookups.discovery.sentinel import find_primary
from redlock_fast._io.lookups.endpoints import LookupFailed
from redlock_fast._io.lookups.survey import Survey

# A `Survey` sends the queries of one discovery to the Sentinels or Cluster nodes. These have a
# timeout of one hour, so that a test hangs if discovery waits for the timeout.
FOREVER = partial(Survey, 3600)


def sentinel(port, epoch, others=2, then=None):
    """Return the reply function of a fake Sentinel whose primary is on `port`.

    It reports `epoch` as its config-epoch, and that it knows `others` other Sentinels. If `then` is
    set, it replaces `epoch` after the first command of a connection, as if after a failover.
    """

    def answer(command, talk):
        if command[1] == b"MASTER":
            now = then if then and len(talk.received) > 1 else epoch
            fields = [] if epoch is None else ["config-epoch", str(now)]
            return resp([*fields, "num-other-sentinels", str(others)])
        return resp(str(id(answer)) if command[1] == b"MYID" else ["127.0.0.1", str(port)])

    return answer


def node(port, *ids):
    """Return a CLUSTER SLOTS reply with one shard, whose nodes have `ids` and listen on `port`."""
    return resp([[0, 16383, *(["127.0.0.1", port, each] for each in ids)]])


def after(seconds, answer):
    return lambda command, talk: [seconds, answer(command, talk) if callable(answer) else answer]


@pytest.fixture
def serve(make_fake):
    return lambda answer: make_fake(answer if callable(answer) else lambda *_: answer).port


@pytest.fixture
def group(serve):
    """Return a factory of Sentinel or Cluster options.

    Each of its `answers` is the reply of a new fake server or, if it is a `str`, a host name.
    """

    def make(kind, *answers):
        hosts = ",".join(a if isinstance(a, str) else f"127.0.0.1:{serve(a)}" for a in answers)
        return parse_masters(f"redis+{kind}://{hosts}/0")[0]

    return make


@pytest.fixture
def dns(monkeypatch):
    """Maps a host name to a function that returns its loopback ports."""
    records = {}

    def resolve(host, *_):
        return [(socket.AF_INET, 0, 0, "", ("127.0.0.1", port)) for port in records[host]()]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(names, "_recent", {})
    return records


@pytest.mark.parametrize(
    ("sentinels", "expected"),
    [
        ([sentinel(3, 1), sentinel(1, 3), sentinel(2, 2)], (3, 1, True)),
        ([sentinel(9, 0), *[after(0.15, sentinel(1, 0))] * 2], (0, 1, False)),
        ([sentinel(9, 0), after(0.15, sentinel(1, 1))], (1, 1, True)),
        ([sentinel(9, 7, others=8), after(0.02, sentinel(1, 0)), sentinel(1, 2)], (2, 1, False)),
        ([sentinel(9, 7, others=0), sentinel(1, 2), CLOSE], (2, 1, True)),
        ([sentinel(9, 7, others=0), CLOSE, CLOSE], (0, 9, True)),
        ([sentinel(1, None, others=0)], (0, 1, False)),
        ([sentinel(1, None, others=0), sentinel(2, None, others=0)], (0, 2, True)),
    ],
    ids=[
        "the highest epoch without a majority",
        "a distant majority at equal epochs",
        "a distant one with a higher epoch",
        "a majority at a lower epoch",
        "one that knows the others",
        "an isolated one has no epoch",
        "no epoch",
        "no epoch, and several proxies",
    ],
)
def test_the_primary_is_chosen_by_majority_or_else_by_the_highest_epoch(group, sentinels, expected):
    epoch, (_, port), minority = find_primary(group("sentinel", *sentinels), FOREVER())
    assert (epoch, port, minority) == expected


def test_a_tie_between_sentinels_raises_lookup_failed(group):
    with pytest.raises(LookupFailed, match="different primaries"):
        find_primary(group("sentinel", sentinel(1, 4), sentinel(2, 4), CLOSE), FOREVER())


def test_other_addresses_of_a_host_name_are_asked_after_an_isolated_sentinel_replies(
    group, serve, dns
):
    dns["all.test"] = [serve(sentinel(9, 0, others=0)), serve(sentinel(1, 0))].copy
    assert find_primary(group("sentinel", "all.test"), FOREVER()).endpoint[1] == 1


@pytest.mark.parametrize("majority", [False, True])
def test_a_majority_waits_for_no_hung_sentinel_or_host_name(group, dns, majority):
    over, asked = threading.Event(), []
    dns["hung.test"] = lambda: asked.append(1) or (over.wait(60) and [])
    options = group("sentinel", "hung.test", SILENCE, *(sentinel(1, 4) for _ in range(3)))
    try:
        for _ in range(3):
            assert find_primary(options, FOREVER(), majority=majority).epoch == 4
        assert len(asked) <= 1
    finally:
        over.set()


@pytest.mark.extra
@pytest.mark.timing
@pytest.mark.parametrize(("timeout_s", "delay_s"), [(0.5, 0), (1, 0), (2, 0), (2, 0.3)])
def test_a_dispute_beside_a_hung_sentinel_leaves_time_to_connect(group, timeout_s, delay_s):
    outdated = sentinel(2, 3)

    def slow(command, talk):
        return [delay_s / 3, outdated(command, talk)]

    options, began = group("sentinel", sentinel(1, 4), slow, SILENCE), time.monotonic()
    assert find_primary(options, Survey(timeout_s)).epoch == 4
    assert time.monotonic() - began < 0.9 * timeout_s


@pytest.mark.parametrize("first", [SILENCE, CLOSE, resp([])], ids=["silent", "closed", "useless"])
def test_the_next_address_of_a_host_name_is_asked_when_the_first_fails(group, serve, dns, first):
    dns["set.test"] = [serve(first), serve(sentinel(1, 4))].copy
    dns["cluster.test"] = [serve(first), serve(node(1, "a"))].copy
    assert find_primary(group("sentinel", "set.test"), FOREVER()).epoch == 4
    assert find_slots(group("cluster", "cluster.test"), FOREVER()).members == {b"a"}


def test_a_dns_result_too_late_for_one_discovery_is_used_by_the_next(group, serve, dns):
    port, over = serve(sentinel(1, 4)), threading.Event()
    dns["slow.test"] = lambda: over.wait(60) and [port]
    options = group("sentinel", "slow.test")
    with pytest.raises(LookupFailed, match="host name is not resolved"):
        find_primary(options, Survey(0.15))
    over.set()
    assert find_primary(options, FOREVER()).epoch == 4
    over.clear()
    try:
        assert find_primary(options, Survey(10)).epoch == 4
    finally:
        over.set()


def test_discovery_succeeds_when_the_process_stalls_past_the_timeout(group, monkeypatch):
    """A sleep of 0.11 s before each poll imitates a process that pauses past the 0.1 s timeout.

    Replies that have arrived meanwhile must still be read and used.
    """
    poll = survey.Survey._poll
    monkeypatch.setattr(survey.Survey, "_poll", lambda *args: time.sleep(0.11) or poll(*args))
    assert find_primary(group("sentinel", sentinel(1, 4)), Survey(0.1)).epoch == 4


def test_with_quarantine_a_sentinel_without_an_epoch_gives_a_config_error(group):
    with pytest.raises(LookupFailed, match="no config-epoch") as caught:
        find_primary(group("sentinel", sentinel(1, None, others=0)), FOREVER(), majority=True)
    assert caught.value.outcome == "CONFIG"


@pytest.mark.parametrize(
    "second",
    [sentinel(2, 1), sentinel(1, 2), sentinel(1, 1, others=3), sentinel(1, 0, then=1), resp([1])],
    ids=["address", "epoch", "more sentinels", "failover in between", "malformed"],
)
def test_sentinels_that_disagree_or_reply_badly_form_no_majority(group, second):
    with pytest.raises(LookupFailed, match="majority"):
        find_primary(group("sentinel", sentinel(1, 1), second, CLOSE), FOREVER(), majority=True)


@pytest.mark.extra
@pytest.mark.versions
def test_slots_come_from_the_first_node_that_has_any(group):
    rows = [[5, 9, [None, 2]], [0, 4, ["", 1], ["replica", 7]], [10, 11, ["?", 3]]]
    options = group("cluster", SILENCE, CLOSE, resp([]), resp(rows))
    ranges = find_slots(options, FOREVER()).ranges
    assert ranges == ((0, 4, ("127.0.0.1", 1)), (5, 9, ("127.0.0.1", 2)))


OURS, STALE, OTHER = node(1, "a", "b", "c"), node(2, "a", "b"), node(9, "x", "y", "z")
MOVED_AWAY, REMOVED, FAR = node(9, "a", "y", "z"), node(9, "c"), after(0.4, OURS)


@pytest.mark.parametrize(
    ("known", "seeds", "verify", "expected"),
    [
        (None, [OTHER, FAR, FAR], True, (1, False)),
        (None, [*[OTHER] * 3, *[FAR] * 4], True, (1, False)),
        (None, [REMOVED, FAR, FAR], True, (1, False)),
        (REMOVED, [FAR], False, (1, False)),
        (CLOSE, [REMOVED], False, (9, False)),
        (OURS, [OURS, SILENCE], True, (1, False)),
        (OTHER, [OURS], False, (1, False)),
        (MOVED_AWAY, [OURS], False, (1, False)),
        (OURS, [OTHER], True, (9, False)),
        (CLOSE, [OTHER], False, (9, False)),
        (OURS, [OTHER, CLOSE, CLOSE], True, (1, False)),
        (CLOSE, [OTHER, CLOSE, CLOSE], False, (9, True)),
        (OURS, [CLOSE], True, (1, False)),
        (after(0.02, OURS), [STALE], True, (1, False)),
    ],
    ids=[
        "a new client follows most seeds",
        "also of many",
        "a removed seed is outvoted",
        "a removed node is not the Cluster",
        "the Cluster has shrunk",
        "half of the seeds hang",
        "a node's address was reused",
        "a node was moved to another Cluster",
        "the seeds have moved, and the old Cluster lives on",
        "all nodes were replaced",
        "a seed's address was reused",
        "only a minority of the seeds replies",
        "the seeds are gone",
        "a seed has an outdated table",
    ],
)
def test_a_majority_of_seeds_chooses_the_cluster_or_else_the_known_nodes_do(
    group, serve, known, seeds, verify, expected
):
    members = frozenset([b"a", b"b", b"c"] if known else [])
    healthy = [(("127.0.0.1", serve(known)), None)] if known else []
    table = find_slots(group("cluster", *seeds), FOREVER(), members, healthy, verify=verify)
    assert (table.ranges[0].endpoint[1], table.minority) == expected


@pytest.mark.parametrize(("seed", "port"), [(after(0.15, node(1, "a")), 1), (CLOSE, 9)])
def test_the_seeds_choose_between_two_halves_of_a_cluster(group, serve, seed, port):
    half = [(("127.0.0.1", serve(node(9, "b"))), None)]
    table = find_slots(group("cluster", seed), FOREVER(), frozenset([b"a", b"b"]), half)
    assert (table.ranges[0].endpoint[1], table.minority) == (port, False)


@pytest.mark.parametrize("library", [redis.asyncio.RedisCluster, valkey.asyncio.ValkeyCluster])
@pytest.mark.parametrize(
    ("endpoint", "known", "expected"),
    [(FAR, None, 1), (CLOSE, FAR, 1), (CLOSE, CLOSE, 9), (SILENCE, None, 9)],
    ids=["the endpoint", "a known node", "all were replaced", "the endpoint hangs"],
)
def test_the_nodes_of_a_client_object_are_used_only_if_seeds_and_known_nodes_fail(
    serve, library, endpoint, known, expected
):
    client = library(host="127.0.0.1", port=serve(endpoint))
    (options,) = parse_masters(client)
    for port in serve(OTHER), serve(OTHER):
        client.nodes_manager.nodes_cache[port] = SimpleNamespace(host="127.0.0.1", port=port)
    members = frozenset([b"a", b"b", b"c"] if known else [])
    others = [(("127.0.0.1", serve(known)), None)] if known else []
    table = find_slots(options, FOREVER(), members, (), others, verify=True)
    assert table.ranges[0].endpoint[1] == expected


def test_a_stale_address_of_a_name_does_not_replace_the_cluster(group, serve, dns):
    dns["all.test"] = [serve(OTHER), serve(FAR)].copy
    members = frozenset([b"a", b"b", b"c"])
    table = find_slots(group("cluster", "all.test"), FOREVER(), members, verify=True)
    assert table.members == members


def test_a_tie_between_seeds_raises_lookup_failed(group):
    with pytest.raises(LookupFailed, match="different Clusters"):
        find_slots(group("cluster", OURS, OTHER), FOREVER())


@pytest.mark.parametrize(
    "reply",
    [
        *map(resp, [7, "tulip", None, [[0]], [[0, 16384, ["", 1]]], [[0, 1, ["", "tulip"]]]]),
        b"-tulip\r\n",
        b"tulip\r\n",
    ],
)
def test_a_malformed_slot_table_is_refused_and_not_shown(group, reply):
    with pytest.raises(LookupFailed) as caught:
        find_slots(group("cluster", reply), FOREVER())
    assert "tulip" not in str(caught.value)


@pytest.mark.parametrize("breaks", [1, 2, 3])
@pytest.mark.parametrize("how", [CLOSE, RESET], ids=str)
def test_a_seed_whose_connection_breaks_is_retried_at_most_twice(make_fake, how, breaks):
    seed = make_fake(lambda _, talk: how if talk.index < breaks else node(7000, "a"))
    seeds = parse_masters(f"redis+cluster://127.0.0.1:{seed.port}")[0].seeds
    replies = list(FOREVER().run(seeds, [("CLUSTER", "SLOTS")], 1))
    assert (len(replies), len(seed.talks)) == (breaks < 3, min(breaks + 1, 3))
