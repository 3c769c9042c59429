"""Specific event sequences that the rules for Sentinel sets and Clusters must handle."""

import socket
from collections import defaultdict
from contextlib import nullcontext

import pytest
from support.world import MS

from redlock_fast._config.masters import parse_masters
from redlock_fast._io.lookups.discovery.cluster import find_slots
from redlock_fast._io.lookups.endpoints import LookupFailed
from redlock_fast._locking.request import Request
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.wire.slots import slot_of
from simulation import program, verbs
from simulation.scenarios.topologies import (
    DisagreeingSentinels,
    Resharding,
    SentinelFailovers,
    SimulatedSurvey,
)
from simulation.scheduler import Broken

CALM = {"n": 1, "slowest_ns": MS, "preemption": 0}


def acquire(client, key, ttl_ms):
    request = Request(ttl_ms, wait_ns=0)
    call = client.start(program.acquire(client, request, key))
    client.turn()
    return call


class ShortQuarantine(SentinelFailovers):
    """A new primary's quarantine, in which it grants no lock, is too short by 3.3 s.

    That part covers the 3 s for which a client may still trust the old primary, plus a 10% margin.
    """

    def make_servers(self, random):
        max_ttl, lasts, count_from = self.quarantine
        self.quarantine = max_ttl, b"%d" % (int(lasts) - 3300), count_from
        return super().make_servers(random)


@pytest.mark.parametrize("kind", [SentinelFailovers, ShortQuarantine])
def test_a_holder_unaware_of_a_failover_overlaps_a_rival_only_if_quarantine_is_too_short(kind):
    world = kind(0, **CALM)
    holder, rival = world.clients[:2]
    acquire(holder, b"a", 1000)
    world.run(300 * MS)
    world.locks[0].watch(True, FOREVER)
    holder.turn()
    world.cut_off[holder] = FOREVER
    world.announce(world.servers[1], 1)
    with pytest.raises(Broken, match="two callers") if kind is ShortQuarantine else nullcontext():
        for _ in range(25):
            acquire(rival, b"a", 1000)
            world.run(250 * MS)
    assert world.history[-1].client is rival


def test_the_set_of_a_cancelled_acquire_does_not_follow_a_moved_redirect():
    world = Resharding(0, **CALM)
    client, (source, target, _) = world.clients[0], world.servers
    world.owners[0, slot_of(b"b")] = target
    acquire(client, b"b", 60_000)
    world.run(1000 * MS)
    source.stopped = True
    world.owners[0, slot_of(b"a")] = target
    call = acquire(client, b"a", 60_000)
    world.run(5 * MS)
    client.cancel(call)
    source.resume()
    world.run(1000 * MS)
    assert world.counts["MOVED"]
    assert [key for key, _ in target.stored] == [b"b"]
    assert not client.engine.has_deletes()


def test_an_extension_does_not_overtake_a_shorter_one_while_its_slot_moves_away_and_back():
    world = Resharding(0, **CALM | {"n": 3})
    client, (source, target, _) = world.clients[0], world.groups[0]

    def move(old, new):
        old.hand_over(new, slot_of(b"a"))
        world.owners[0, slot_of(b"a")] = new

    def extend(ttl_ms):
        client.start(verbs.extend_locks([lock], ttl_ms))
        client.turn()

    world.owners[0, slot_of(b"b")] = target
    acquire(client, b"b", 60_000)  # opens a connection to the target
    acquire(client, b"a", 5000)
    world.run(300 * MS)
    (lock,) = [lock for lock in world.locks if lock.hold.key == b"a"]
    (link,) = [link for link in client.links.values() if link.server is source]
    move(source, target)
    acquire(client, b"{a}other", 5000)  # its redirect shows the client that the slot has moved
    link.slow_ns = 30 * MS
    extend(300)
    link.slow_ns = 0
    world.run(10 * MS)
    world.groups[2][0].stopped = True  # so the next extension needs the first Cluster
    extend(5000)
    world.run(10 * MS)
    move(target, source)
    world.run(2000 * MS)
    assert lock.hold.deadline_ns > client.now()
    assert source.get(b"a", source.now()) is not None


class OneSlowSet(SentinelFailovers):
    """The look-ups of the last of three Sentinel sets take `delay_ns`; all others take 1 ms."""

    delay_ns = 20 * MS

    def delay_of(self, answer, survey):
        return self.delay_ns if answer.endpoint == self.primaries[2].endpoint else MS


def test_an_idle_client_acquires_and_renews_on_all_sentinel_sets_though_one_is_slow():
    world = OneSlowSet(0, **CALM | {"n": 3, "ttls_ms": (60_000,)})
    client = world.clients[0]
    acquire(client, b"b", 60_000)
    world.run(10_000 * MS)
    acquire(client, b"a", 60_000)
    world.run(10_000 * MS)
    (lock,) = [lock for lock in world.locks if lock.hold.key == b"a"]
    assert all(server.expiry_ns(b"a", lock.hold.token) for server in world.primaries)
    lock.watch(True, FOREVER)
    client.turn()
    world.run(100_000 * MS)
    for server in world.primaries:
        assert server.expiry_ns(b"a", lock.hold.token) > world.now + 30_000 * MS


def test_slow_sentinels_delay_only_the_first_call_after_a_pause():
    world = OneSlowSet(0, **CALM | {"n": 3, "ttls_ms": (60_000,)})
    client = world.clients[0]
    acquire(client, b"first", 60_000)
    world.run(10_000 * MS)
    world.delay_ns = 5000 * MS
    for key, limit_ms, granted in (b"a", 270, 2), (b"b", 20, 3):
        acquire(client, key, 60_000)
        world.run(limit_ms * MS)
        assert world.counts["locks"] == granted


@pytest.mark.parametrize(
    ("kind", "most"), [(DisagreeingSentinels, 60), (SentinelFailovers, 120), (Resharding, 12)]
)
def test_a_stable_topology_causes_only_few_lookup_connections_to_seeds(kind, most):
    world = kind(0, **CALM | {"ttls_ms": (1000,)})
    client = world.clients[0]
    world.distances_s[client], world.missed = defaultdict(int), [None]
    for half_seconds in range(130):
        if half_seconds == 10:
            before = world.counts["connection of a look-up"]
        acquire(client, b"%d" % half_seconds, 1000)
        world.run(500 * MS)
    assert most / 2 <= world.counts["connection of a look-up"] - before <= most


def test_a_near_stale_sentinel_does_not_hide_a_failover():
    world = DisagreeingSentinels(0, **CALM)
    client, (old, new, _) = world.clients[0], world.servers
    world.distances_s[client], world.missed = {1000: 0, 1001: 0.25, 1002: 0.25}, [None]
    for tenth in range(150):
        if tenth == 50:
            world.announce(new, 1)
            world.sentinels[0][0] = old, 0
        acquire(client, b"%d" % tenth, 1000)
        world.run(100 * MS)
    assert len(old.stored) < 90


class OneSeed(DisagreeingSentinels):
    """The URL names only one Sentinel address, as when the Sentinels are behind a load balancer."""

    def url(self, index):
        return "redis+sentinel://127.0.0.1:1000/locks"

    def check(self):
        pass

    def _look_up(self, client, question, answer):
        answer.places = ((socket.AF_INET, self.primaries[0].endpoint),)
        answer.epoch = self.epochs[0]
        self.later(MS, self._answered, client, answer)


@pytest.mark.parametrize(("epoch", "moves_after_s"), [(2, 1), (1, 3), (0, 3)])
def test_a_sole_sentinels_new_primary_is_followed_after_a_delay_unless_the_epoch_rose(
    epoch, moves_after_s
):
    world = OneSeed(0, **CALM)
    client, (old, new, _) = world.clients[0], world.servers
    world.announce(old, 1)
    for tenth in range(50):
        acquire(client, b"%d" % tenth, 1000)
        world.run(100 * MS)
        world.announce(new, epoch)
    assert abs(len(old.stored) - 10 * moves_after_s) <= 2


@pytest.mark.parametrize("removed", [0, 1])
def test_a_lookup_fails_if_two_seeds_each_report_half_of_the_known_cluster(removed):
    # Lookups get no reply from a port whose remainder by 3 is `missed`: here 1002, `servers[2]`.
    world = Resharding(0, n=1, missed=[0])
    world.servers[removed].stranger = "removed"
    world.owners[0, None] = world.servers[2]
    (options,) = parse_masters(world.url(0))
    survey = SimulatedSurvey(world, 1, defaultdict(int), silent=False)
    with pytest.raises(LookupFailed, match="none has a majority"):
        find_slots(options, survey, frozenset([b"node 1", b"node 2"]))
