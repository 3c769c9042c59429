"""Orders of events that the rules for Sentinel sets and Clusters exist for."""

from contextlib import nullcontext

import pytest
from support.world import MS

from redlock_fast._locking.request import Request
from redlock_fast._protocol.rules import FOREVER
from redlock_fast._protocol.slots import slot_of
from simulation import program
from simulation.scenarios.topologies import Resharding, SentinelFailovers
from simulation.world import Broken

CALM = {"n": 1, "slowest_ns": MS, "preemption": 0}


def acquire(client, key, ttl_ms):
    request = Request(ttl_ms, wait_ns=0)
    call = client.start(program.acquire(client, request, key))
    client.turn()
    return call


class ShortQuarantine(SentinelFailovers):
    """The quarantine does not allow for the time that a view lasts."""

    def make_servers(self, random):
        max_ttl, lasts, count_from = self.quarantine
        self.quarantine = max_ttl, b"%d" % (int(lasts) - 3300), count_from
        return super().make_servers(random)


@pytest.mark.parametrize("kind", [SentinelFailovers, ShortQuarantine])
def test_a_holder_that_never_hears_of_the_failover(kind):
    world = kind(0, **CALM)
    holder, rival = world.clients[:2]
    acquire(holder, b"a", 1000)
    world.run(300 * MS)
    world.locks[0].watch(True, FOREVER)
    holder.turn()
    world.cut_off[holder] = FOREVER
    world.primaries, world.epochs = [world.servers[1]], [1]
    with pytest.raises(Broken, match="two callers") if kind is ShortQuarantine else nullcontext():
        for _ in range(25):
            acquire(rival, b"a", 1000)
            world.run(250 * MS)
    assert world.history[-1].client is rival


def test_a_set_does_not_follow_a_redirect_after_its_delete():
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
    assert not client.fleet.has_deletes()
