"""A refused caller tries once more before it joins an empty queue."""

import pytest
from support.world import MS, Queue

from redlock_fast._locking.request import BY_RETRIES
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.scripts import QUEUE
from simulation.scenarios.verdicts import block
from simulation.test_fairness import healthy, start

ROUND_TRIP_NS = 2 * MS


def run_until(world, condition):
    while not condition():
        world.run(ROUND_TRIP_NS // 10)


def collide(n=1, free_on=0, wait_ns=FOREVER):
    """Run a call until its first attempt is refused.

    Returns:
        The world, the names of the first server's commands, and a list for the call's result.
    """
    world = healthy(1, n)
    (client,), first = world.clients, world.servers[0]
    start(client, block(client, "plain", 0, 0))  # a first call, to open the connections
    world.run(20 * MS)
    world.latency = lambda: ROUND_TRIP_NS // 2
    client.session.settings.jitter = lambda: 0.5
    client.session.settings.retries = 3
    commands, run = [], first.run
    first.run = lambda name, *args: commands.append(name) or run(name, *args)
    for server in world.servers[free_on:]:
        server.keys[b"a"] = (b"rival", FOREVER)
    results = start(client, block(client, "plain", wait_ns, 0))
    run_until(world, lambda: commands)
    return world, commands, results


def test_a_collision_with_a_short_hold_needs_no_queue_entry_or_subscription():
    world, commands, results = collide()
    del world.servers[0].keys[b"a"]
    world.run(10 * ROUND_TRIP_NS)
    assert results == [True]
    assert commands == ["set", "number", "set", "release"]
    assert not world.servers[0].channels


def test_a_caller_that_is_refused_again_joins_with_one_query_and_one_subscription():
    world, commands, _ = collide()
    world.run(10 * ROUND_TRIP_NS)
    assert commands[:4] == ["set", "number", "set", "join"]
    assert list(world.servers[0].channels) == [b"a:released"]


@pytest.mark.parametrize("delay_ns", range(0, 4 * ROUND_TRIP_NS, ROUND_TRIP_NS // 2))
def test_a_caller_that_finds_itself_second_after_an_empty_queue_is_notified(delay_ns):
    world, commands, results = collide()
    (server,), rival = world.servers, b"%015d%024d1" % (1, 0)
    run_until(world, lambda: "number" in commands)
    server.keys[b"a" + QUEUE] = (Queue({rival: FOREVER}), FOREVER)
    run_until(world, lambda: "join" in commands)
    del server.keys[b"a"]
    world.run(delay_ns)
    assert commands.count("set") == 2
    server.run("leave", [b"a" + QUEUE, rival], server.now())
    world.run(10 * ROUND_TRIP_NS)
    assert results == [True]


@pytest.mark.parametrize(("pause_ms", "command"), [(0, "number"), (90, "number"), (150, "set")])
def test_only_a_call_right_after_a_collision_asks_the_queue_first(pause_ms, command):
    world, commands, results = collide()
    run_until(world, lambda: "join" in commands)
    del world.servers[0].keys[b"a"]
    run_until(world, lambda: results)
    world.run(pause_ms * MS)
    commands.clear()
    start(world.clients[0], block(world.clients[0], "plain", FOREVER, 0))
    world.run(10 * ROUND_TRIP_NS)
    assert commands[0] == command


@pytest.mark.parametrize(
    ("kind", "hold_ms", "pause_ms", "command"),
    [
        ("plain", 400, 350, "number"),
        ("plain", 400, 450, "set"),
        ("plain", 2000, 950, "number"),
        ("plain", 2000, 1050, "set"),
        ("group", 2000, 150, "set"),
    ],
)
def test_a_client_gives_way_for_as_long_as_it_held_a_single_lock(kind, hold_ms, pause_ms, command):
    world = healthy(2)
    (worker, waiter), (server,) = world.clients, world.servers
    released = start(worker, block(worker, kind, FOREVER, hold_ms * MS))
    world.run(20 * MS)
    start(waiter, block(waiter, "plain", FOREVER, 0))
    run_until(world, lambda: released)
    world.run(pause_ms * MS)
    commands, run = [], server.run
    server.run = lambda name, *args: commands.append(name) or run(name, *args)
    start(worker, block(worker, "plain", FOREVER, 0))
    world.run(10 * ROUND_TRIP_NS)
    assert commands[0] == command


def test_the_second_attempt_passes_no_waiter():
    world, commands, results = collide()
    world.servers[0].keys[b"a" + QUEUE] = (Queue({b"%015d%024d1" % (1, 0): FOREVER}), FOREVER)
    del world.servers[0].keys[b"a"]
    world.run(500 * MS)
    assert (commands.count("set"), results) == (1, [])


def test_the_second_attempt_uses_up_no_retry():
    world, _, results = collide(wait_ns=BY_RETRIES)
    world.run(290 * MS)  # each of the three retries follows a pause of 100 ms
    assert results == []
    world.run(50 * MS)
    assert results == [False]


@pytest.mark.parametrize(("free_on", "attempts"), [(0, 2), (1, 1)], ids=["held", "split"])
def test_no_second_attempt_follows_a_split_vote(free_on, attempts):
    world, commands, _ = collide(3, free_on)
    world.run(10 * ROUND_TRIP_NS)
    assert commands[: commands.index("join")].count("set") == attempts
