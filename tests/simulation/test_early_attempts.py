"""Tests of early attempts, which shorten a busy lock's idle time between holders.

The second client in the wait queue makes them: it tries to acquire before it is told of a release.
"""

import itertools
import statistics

import pytest
from support.world import MS, Queue

from redlock_fast._locking.waiting.position import EARLY_ATTEMPTS
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.scripts import QUEUE
from simulation.scenarios.verdicts import block
from simulation.test_fairness import healthy, repeat, start

ROUND_TRIP_NS = 4 * MS


def contend(clients=6, n=1, kind="plain", hold=0.2, round_trip_ns=ROUND_TRIP_NS, times=12):
    """Start clients that each hold one lock repeatedly, for `hold` round trips."""
    world = healthy(clients, n)
    world.latency = lambda: int(world.random.uniform(0.45, 0.55) * round_trip_ns)
    for client in world.clients:
        start(client, repeat(client, kind, FOREVER, int(hold * round_trip_ns), times=times))
    return world


def test_early_attempts_shorten_the_idle_time_between_holders():
    world = contend(times=30)
    world.run(3000 * MS)
    times = [lock.client.clock.when(lock.hold.granted_ns) for lock in world.history[20:-10]]
    period_ns = statistics.mean(b - a for a, b in itertools.pairwise(times))
    assert len(world.history) == 180
    # `period_ns` is the time from one grant to the next. Subtracting the hold of 0.2 round trips
    # leaves the idle time, which would be 2 round trips if each client awaited its notification.
    assert period_ns / ROUND_TRIP_NS - 0.2 < 1.65


@pytest.mark.parametrize(
    "setting",
    [{"n": 3}, {"kind": "fair"}, {"hold": EARLY_ATTEMPTS}, {"round_trip_ns": MS // 5}],
    ids=["several masters", "fair", "long holds", "loopback"],
)
def test_no_early_attempts_with_several_masters_fairness_long_holds_or_low_latency(setting):
    world = contend(times=4, **setting)
    world.run(2000 * MS)
    assert len(world.history) == 24
    assert not world.counts["second in the queue"]


def test_early_attempts_overtake_a_slow_client_at_most_once_per_turn():
    world = contend(times=30)
    slow = world.clients[0]
    world.run(100 * MS)
    send = slow.subscriber.send
    slow.subscriber.send = lambda *message: world.later(3 * ROUND_TRIP_NS, send, *message)
    world.run(600 * MS)
    turns = [i for i, lock in enumerate(world.history) if lock.client is slow]
    assert len(turns) > 8
    assert max(b - a for a, b in itertools.pairwise(turns)) <= len(world.clients) + 2


def become_second(kinds, cancel=False):
    """Queue a client behind two rivals, then remove the first, so that the client is second.

    The client has just held the lock briefly. Only such a client makes early attempts, that is,
    tries to acquire from second place without waiting for a notification.
    """
    world = contend(clients=2, times=1, hold=1)
    world.run(80 * MS)  # so soon, the first caller joins without an attempt, and makes the entry
    # Use the client that got the lock second: a short hold counts only after a wait in the queue.
    client, (server,) = world.history[-1].client, world.servers
    rivals = [b"%015d%024d1" % (number, 0) for number in (1, 2)]
    server.keys[b"a" + QUEUE] = (Queue(dict.fromkeys(rivals, FOREVER)), FOREVER)
    server.keys[b"a"] = (b"rival", FOREVER)
    calls = [client.start(block(client, kinds[0], FOREVER, 0))]
    client.turn()
    for kind in kinds[1:]:
        start(client, block(client, kind, FOREVER, 0))
    world.run(50 * MS)
    if cancel:
        client.cancel(calls[0])
        client.turn()
    server.run("leave", [b"a" + QUEUE, rivals[0]], server.now())
    assert world.counts["second in the queue"] == 1
    return world, client


def test_early_attempts_are_limited_per_client_not_per_caller():
    world, client = become_second(["plain"] * 3)
    before = len(client.tokens)
    world.run(5000 * MS)
    assert len(client.tokens) - before == EARLY_ATTEMPTS


@pytest.mark.parametrize(("kind", "passes"), [("plain", True), ("fair", False)])
def test_a_fair_caller_that_inherits_a_queue_entry_makes_no_early_attempt(kind, passes):
    world, _ = become_second(["plain", kind], cancel=True)
    before = len(world.history)
    del world.servers[0].keys[b"a"]
    world.run(500 * MS)
    assert len(world.history) - before == passes
