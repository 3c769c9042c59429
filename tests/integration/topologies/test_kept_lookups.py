"""The rules for a lookup's TLS connection, against scripted Sentinels and nodes."""

import gc
import shutil
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from itertools import cycle

import pytest
from support.fakes import CLOSE, SILENCE, resp
from support.helpers import HOUR, descriptors, eventually, in_child, occupy, pair
from support.tls_front import TlsFront

from redlock_fast import Redlock
from redlock_fast._config.masters import Secret, parse_masters
from redlock_fast._io.lookups import kept_connection, lookup_pool
from redlock_fast._io.lookups.discovery.cluster import find_slots
from redlock_fast._io.lookups.discovery.sentinel import find_primary
from redlock_fast._io.lookups.endpoints import LookupFailed
from redlock_fast._io.lookups.survey import Survey

MEMBERS = frozenset([b"a"])
NO_ROOM = resp("connected_clients:10\r\nmaxclients:30")
CUT_OFF = resp("cluster_state:fail\r\ncluster_slots_pfail:10923")
SHARD_DOWN = resp("cluster_state:fail\r\ncluster_slots_pfail:0")


def hellos(*ages_ms):
    return resp([["last-hello-message", str(age)] for age in ages_ms])


class Seed:
    """A TLS server that is both a Sentinel and a node. `replies` is keyed by the subcommand."""

    def __init__(self, net, certs, make_fake, primary):
        self.replies = {
            b"MASTER": resp(["config-epoch", "1", "num-other-sentinels", "2"]),
            b"SENTINELS": hellos(500, 60_000),
            b"clients": resp("connected_clients:1\r\nmaxclients:10000"),
            b"INFO": resp("cluster_state:ok\r\ncluster_slots_pfail:5461"),
        }
        self.name(primary)
        self.dropped = 0  # the first so many connections get no more replies
        self.fake = make_fake(self._answer)
        self.front = TlsFront(net, self.fake, certs, certs.server_context())
        self.address = f"127.0.0.1:{self.front.port}"

    def name(self, port):
        self.replies[b"GET-MASTER-ADDR-BY-NAME"] = resp(["127.0.0.1", str(port)])
        self.replies[b"SLOTS"] = resp([[0, 16383, ["127.0.0.1", port, "a"]]])

    def _answer(self, command, talk):
        return SILENCE if talk.index < self.dropped else self.replies.get(command[1], b"+OK\r\n")


class Lookups:
    """One client's lookups. Each returns the port of the primary."""

    def __init__(self, options):
        self.options = options
        self.pool = lookup_pool.LookupPool(options)

    def __call__(self, timeout_s=20, healthy=None):
        survey = Survey(timeout_s, self.pool)
        with self.pool.lookup(is_disputed=False):
            if not self.options.sharded:
                return find_primary(self.options, survey).endpoint[1]
            nodes = [(("127.0.0.1", healthy.front.port), None)] if healthy else []
            return find_slots(self.options, survey, MEMBERS, nodes).ranges[0].endpoint[1]


@pytest.fixture
def make_seed(net, certs, make_fake):
    return lambda primary=1: Seed(net, certs, make_fake, primary)


@pytest.fixture
def seed(make_seed):
    return make_seed()


@pytest.fixture
def lookups(net, certs):
    def make(kind, *seeds, ca=certs.ca):
        hosts = ",".join(getattr(seed, "address", seed) for seed in seeds)
        made = Lookups(parse_masters(f"rediss+{kind}://{hosts}/0?ssl_ca_certs={ca}")[0])
        stack.callback(made.pool.close)
        return made

    with ExitStack() as stack:
        yield make


@pytest.fixture
def skip_seconds(monkeypatch):
    """Move the pool's clock ahead."""
    skipped, now_ns = [], lookup_pool.now_ns
    for module in lookup_pool, kept_connection:
        monkeypatch.setattr(module, "now_ns", lambda: now_ns() + sum(skipped) * 10**9)
    return skipped.append


both_kinds = pytest.mark.parametrize("kind", ["sentinel", "cluster"])


@both_kinds
def test_simultaneous_lookups_share_one_connection(lookups, seed, kind):
    look_up = lookups(kind, seed)
    with ThreadPoolExecutor(4) as threads:
        assert set(threads.map(lambda _: look_up(), range(12))) == {1}
    assert seed.front.accepted == 1


def test_a_changed_password_is_sent_only_when_a_new_connection_is_needed(lookups, seed):
    look_up, passwords = lookups("sentinel", seed), iter([b"first", b"second", b"third"])
    sentinel = replace(
        look_up.options.seeds[0], current_login=lambda: (None, Secret(next(passwords)))
    )
    look_up.options = replace(look_up.options, seeds=(sentinel,))
    look_up()
    look_up()
    seed.front.reset()
    look_up()
    assert [talk.received[0][1] for talk in seed.fake.talks] == [b"first", b"third"]


def test_a_changed_ca_certificate_applies_to_the_next_lookup(lookups, seed, certs, tmp_path):
    ca = shutil.copy(certs.ca, tmp_path / "ca.pem")
    look_up = lookups("sentinel", seed, ca=ca)
    look_up()
    shutil.copy(certs.other_ca, ca)
    look_up.options.seeds[0].tls.shared.refresh()
    with pytest.raises(LookupFailed, match="certificate was refused"):
        look_up()


@pytest.mark.extra
@pytest.mark.timing
@pytest.mark.parametrize("stage", ["handshake", "reply"])
def test_an_abandoned_exchange_is_finished_and_its_reply_discarded(lookups, make_seed, stage):
    slow, other = make_seed(), make_seed()
    look_up = lookups("cluster", slow, other)
    slow.front.refusing = stage == "handshake"
    look_up()
    other.front.refusing, slow.front.refusing = True, False
    other.front.reset()
    if stage == "reply":
        look_up()
    slow.front.silent_after, slow.front.down.holding = 0, True
    with pytest.raises(LookupFailed, match="no reply"):
        look_up(timeout_s=0.3)
    slow.name(2)
    accepted = slow.front.accepted
    slow.front.silent_after, slow.front.down.holding = None, False
    assert (look_up(), slow.front.accepted) == (2, accepted)


@both_kinds
def test_an_error_on_a_kept_connection_is_retried_on_a_new_one(lookups, seed, kind):
    look_up, answer = lookups(kind, seed), seed.fake.answer
    look_up()
    seed.fake.answer = lambda words, talk: answer(words, talk) if talk.index else b"-NOAUTH x\r\n"
    assert look_up() == 1
    seed.front.reset()
    assert (look_up(), seed.front.accepted) == (1, 3)


@pytest.mark.extra
@both_kinds
def test_a_dropped_connection_is_replaced(lookups, seed, kind):
    look_up = lookups(kind, seed)
    look_up()
    seed.dropped = 1
    assert (look_up(timeout_s=5), seed.front.handshakes) == (1, 2)


@pytest.mark.extra
@both_kinds
def test_handshakes_that_an_outage_has_dropped_are_replaced(lookups, make_seed, make_proxy, kind):
    proxies = [make_proxy(make_seed().front) for _ in range(3)]
    look_up = lookups(kind, *(f"127.0.0.1:{proxy.port}" for proxy in proxies))
    for proxy in proxies:
        proxy.up.dropping = True
    for _ in range(2):
        with pytest.raises(LookupFailed, match="no reply"):
            look_up(timeout_s=0.3)
    for proxy in proxies:
        proxy.heal()
    assert look_up(timeout_s=5) == 1


@pytest.mark.extra
@pytest.mark.timing
@both_kinds
@pytest.mark.parametrize(("silence_s", "handshakes"), [(0, 1), (10, 2)])
def test_a_stalled_server_gets_no_handshake_for_ten_seconds(
    lookups, seed, make_proxy, skip_seconds, kind, silence_s, handshakes
):
    proxy = make_proxy(seed.front)
    look_up = lookups(kind, f"127.0.0.1:{proxy.port}")
    look_up()
    proxy.up.holding = True
    with ThreadPoolExecutor(1) as threads:
        port = threads.submit(look_up)
        eventually(lambda: proxy.accepted == 2)
        skip_seconds(silence_s)
        time.sleep(0.4)
        proxy.heal()
    assert (port.result(), seed.front.handshakes) == (1, handshakes)


@both_kinds
def test_one_address_does_not_tie_a_client_to_a_hung_server(lookups, seed, kind):
    look_up = lookups(kind, seed)
    look_up()
    seed.dropped = 1
    with pytest.raises(LookupFailed, match="no reply"):
        look_up(timeout_s=0.15)
    assert (look_up(), seed.front.accepted) == (1, 2)


@pytest.mark.timing
@both_kinds
def test_one_address_does_not_tie_a_client_to_a_server_that_knows_no_primary(
    lookups, seed, make_seed, skip_seconds, kind
):
    look_up = lookups(kind, seed)
    seed.replies |= {b"SLOTS": resp([]), b"GET-MASTER-ADDR-BY-NAME": b"*-1\r\n"}
    for seconds in 0, 0, 1:
        skip_seconds(seconds)
        with pytest.raises(LookupFailed):
            look_up()
    assert seed.front.accepted == 1  # failures in quick succession share a connection
    seed.front.master = make_seed(2).fake
    assert look_up() == 2


@pytest.mark.parametrize(
    ("kind", "replies"),
    [
        ("sentinel", {b"SENTINELS": hellos(5000, 5000)}),
        ("sentinel", {b"SENTINELS": hellos(500, 5000, 5000)}),
        ("sentinel", {b"SENTINELS": hellos()}),
        ("cluster", {b"INFO": CUT_OFF}),
    ],
    ids=["alone", "half", "lost its state", "node"],
)
def test_one_address_does_not_tie_a_client_to_a_server_that_is_cut_off(
    lookups, seed, make_seed, kind, replies
):
    look_up = lookups(kind, seed)
    look_up()
    seed.replies |= replies
    seed.front.master = make_seed(2).fake
    assert look_up() == 2


@both_kinds
def test_a_connection_ends_by_its_age_and_not_by_idle_time(lookups, seed, skip_seconds, kind):
    look_up = lookups(kind, seed)
    for seconds, accepted in (0, 1), (25, 1), (35, 2):
        skip_seconds(seconds)
        assert (look_up(), seed.front.accepted) == (1, accepted)


@both_kinds
def test_a_server_that_fills_up_gets_its_connection_back(lookups, seed, kind):
    look_up = lookups(kind, seed)
    look_up()
    seed.replies[b"clients"] = NO_ROOM
    assert look_up() == 1
    eventually(lambda: seed.front.open == 0)


def test_a_first_lookup_leaves_no_connection_on_a_server_of_unknown_size(lookups, make_seed):
    silent, *others = seeds = [make_seed() for _ in range(3)]
    silent.dropped = 1
    for other in others:
        other.front.down.holding = True
    with ThreadPoolExecutor(1) as threads:
        threads.submit(lookups("sentinel", *seeds))
        eventually(lambda: silent.front.open)
        for other in others:
            other.front.heal()
    eventually(lambda: [each.front.open for each in seeds] == [0, 1, 1])


@pytest.mark.parametrize("check", [b"clients", b"SENTINELS"])
@pytest.mark.parametrize("refusal", [b"-NOPERM no\r\n", b"-LOADING wait\r\n", CLOSE])
def test_a_failed_check_fails_no_lookup_and_is_repeated_after_30_seconds(
    lookups, seed, skip_seconds, check, refusal
):
    look_up, reply = lookups("sentinel", seed), seed.replies[check]
    seed.replies[check] = refusal
    for _ in range(3):
        assert look_up() == 1
        skip_seconds(10)
    assert sum(command[1] == check for command in seed.fake.received) == 1
    eventually(lambda: seed.front.open == 0)
    seed.replies[check], accepted = reply, seed.front.accepted
    assert (look_up(), look_up(), seed.front.accepted) == (1, 1, accepted + 1)


def test_a_dead_sentinel_behind_a_proxy_does_not_end_the_other_connections(lookups, make_seed):
    dead, *others = seeds = [make_seed() for _ in range(3)]
    dead.fake.answer = lambda *_: CLOSE
    look_up = lookups("sentinel", *seeds)
    for other in others:
        other.front.down.holding = True
    with ThreadPoolExecutor(1) as threads:
        port = threads.submit(look_up)
        eventually(lambda: dead.front.accepted > 1)
        for other in others:
            other.front.heal()
    assert (port.result(), look_up(), look_up()) == (1, 1, 1)
    assert [other.front.accepted for other in others] == [1, 1]


@pytest.mark.timing
def test_rotating_dns_records_cost_no_further_connection(lookups, make_seed, monkeypatch):
    seeds = [make_seed(), make_seed()]
    rows = [(socket.AF_INET, 0, 0, "", ("127.0.0.1", each.front.port)) for each in seeds]
    orders = cycle([rows, rows[::-1]])
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: next(orders))
    look_up = lookups("sentinel", "localhost")
    sentinel = replace(look_up.options.seeds[0], host="all.test", places=())
    look_up.options = replace(look_up.options, seeds=(sentinel,))
    look_up()
    accepted = [each.front.accepted for each in seeds]
    look_up()
    assert [each.front.accepted for each in seeds] == accepted


@pytest.mark.timing
def test_a_cluster_in_trouble_is_asked_where_a_connection_is_open(lookups, seed, make_seed):
    look_up, node = lookups("cluster", seed), make_seed()
    look_up()
    look_up(healthy=make_seed())
    seed.replies[b"INFO"] = SHARD_DOWN
    assert (look_up(healthy=node), seed.front.accepted, node.front.accepted) == (1, 1, 0)


@pytest.mark.timing
@pytest.mark.parametrize("fault", ["dead", "hung", "cut off"])
def test_a_failed_seed_does_not_hide_a_failover(lookups, seed, make_seed, fault):
    look_up = lookups("cluster", seed)
    look_up()
    node = make_seed()
    look_up(healthy=node)
    node.name(2)
    if fault == "dead":
        seed.front.refusing = True
        seed.front.reset()
    seed.dropped = fault == "hung"
    seed.replies[b"INFO"] = CUT_OFF
    assert look_up(healthy=node) == 2


@pytest.mark.timing
def test_a_seed_that_is_outdated_unawares_is_not_asked_twice_in_a_row(lookups, seed, make_seed):
    look_up, node = lookups("cluster", seed), make_seed(2)
    look_up()
    assert [look_up(healthy=node) for _ in range(3)] == [2, 1, 2]


# -- through a client ----------------------------------------------------------------------------


@pytest.fixture
def url(seed, masters, certs):
    seed.name(masters[0].port)
    return f"redis+sentinel://{seed.address}/s?ssl=false&sentinel_ssl=true&ssl_ca_certs={certs.ca}"


def test_the_subscriber_shares_the_connection_and_closing_ends_it(
    api, make_client, url, seed, masters
):
    client = make_client([url])
    occupy(masters, "res")
    with ThreadPoolExecutor(1) as threads:
        waiter = threads.submit(client.acquire, "res", HOUR, wait=10_000)
        eventually(lambda: masters[0].command("PUBSUB", "CHANNELS"))
        masters[0].command("DEL", "res")
        assert waiter.result().release()
    assert (seed.front.accepted, seed.front.open) == (1, 1)
    client.close()
    eventually(lambda: seed.front.open == 0)


def test_a_dropped_client_disconnects_without_a_warning(url, seed):
    client = Redlock(url)
    pair(client)
    assert seed.front.open == 1
    del client
    eventually(lambda: gc.collect() >= 0 and seed.front.open == 0)


def test_a_forked_child_opens_its_own_connection(make_client, url, seed):
    before = descriptors().keys()
    client = make_client([url])
    (kept,) = (
        name
        for name, ends in descriptors().items()
        if name not in before and ends.endswith(f", {seed.front.port})")
    )

    def child():
        assert kept not in descriptors()
        pair(client)

    in_child(child)
    assert seed.front.accepted == 2
    assert kept in descriptors()


@pytest.mark.extra
def test_one_sentinel_behind_a_balancer_cannot_move_a_client(
    make_client, url, seed, make_seed, masters
):
    client = make_client([url])
    seed.front.master = make_seed(masters[0].port).fake
    seed.name(masters[1].port)
    end = time.monotonic() + 4.5  # a lookup each second, and a change must last for two
    while time.monotonic() < end:
        with client.lock("res"):
            assert masters[0].keys() == [b"res"]
        time.sleep(0.05)


@pytest.mark.extra
@pytest.mark.timing
def test_a_short_lock_survives_the_drop_of_all_connections(
    make_client, url, seed, masters, make_proxy
):
    primary = make_proxy(masters[0])
    seed.name(primary.port)
    lock = make_client([url]).acquire("res", 1200, renew=True)
    seed.dropped = 1
    primary.up.change = lambda data: data if primary.accepted > 1 else b""
    time.sleep(1.5)
    assert masters[0].command("GET", "res") == lock.token.encode()
    assert lock.release()
