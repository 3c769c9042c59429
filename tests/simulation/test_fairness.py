"""Waiting on the simulated clock: who is served next, and what a wait costs the servers."""

import itertools
from random import Random

import pytest
from support.world import MS

from redlock_fast._locking.request import BY_RETRIES, Contract, Request
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.scripts import MAX_ENTRIES, QUEUE
from simulation import program
from simulation.client import Client
from simulation.scenarios.verdicts import KINDS, Healthy, block


def healthy(clients, n=1):
    network = {"slowest_ns": MS // 10, "preemption": 0}
    world = Healthy(0, n=n, processes=0, limit=2, retry_delay_ns=200 * MS, **network)
    for server in world.servers:
        server.max_entries = MAX_ENTRIES
    world.clients = [Client(world, str(i), Random(i)) for i in range(clients)]
    for client in world.clients:
        client.session.settings.contract = Contract()
        client.turn()
    world.run(20 * MS)
    return world


def start(client, plan):
    """Run a plan in a new caller. Returns a list that gets its result."""
    results = []

    def call():
        results.append((yield from plan))

    client.start(call())
    client.turn()
    return results


def repeat(client, *options, times=100):
    for _ in range(times):
        yield from block(client, *options)


PAIRS = [
    pair for pair in itertools.product(KINDS, repeat=2) if pair.count("permit") in (0, 2)
]  # a semaphore has its own keys, so it competes only with other semaphores


@pytest.mark.parametrize(("busy", "waiting"), PAIRS)
@pytest.mark.parametrize("confirm", [True, False])
@pytest.mark.parametrize("clients", [1, 2])
def test_no_kind_of_lock_starves_a_waiter_of_another_kind(busy, waiting, confirm, clients):
    world = healthy(clients)
    for _ in range(1 + (busy in ("reader", "permit"))):  # two callers, whose holds overlap
        start(world.clients[0], repeat(world.clients[0], busy, FOREVER, 20 * MS, confirm))
        world.run(30 * MS)
    served = start(world.clients[-1], block(world.clients[-1], waiting, FOREVER, 0))
    world.run(150 * MS)
    assert served == [True]


def test_a_reader_goes_before_writers_that_came_later():
    world = healthy(3)
    holder, writers, reader = world.clients
    start(holder, block(holder, "reader", 0, 60_000 * MS))
    for i in range(10):  # each writer gives up after 400 ms (2 retries of up to 200 ms)
        world.run(150 * MS)
        start(writers, block(writers, "fair", BY_RETRIES, 0))
        if i == 2:
            served = start(reader, block(reader, "reader", FOREVER, 0))
    assert served == [True]


def test_the_waiting_readers_of_a_client_enter_together_when_the_writer_leaves():
    world = healthy(2)
    writer, readers = world.clients
    start(writer, block(writer, "plain", FOREVER, 200 * MS))
    world.run(20 * MS)
    for link in readers.links.values():
        link.slow_ns = 5 * MS  # a round trip of 10 ms
    for _ in range(20):
        start(readers, block(readers, "reader", FOREVER, 1000 * MS))
    world.run(240 * MS)  # six round trips after the release
    assert [lock.client for lock in world.history] == [writer] + [readers] * 20


def test_readers_behind_a_waiting_reader_of_their_client_send_no_commands():
    world = healthy(2)
    writer, readers = world.clients
    start(writer, block(writer, "plain", FOREVER, 200 * MS))
    world.run(20 * MS)
    start(readers, block(readers, "reader", FOREVER, 0))
    world.run(20 * MS)
    world.counts.clear()
    served = [start(readers, block(readers, "reader", FOREVER, 0)) for _ in range(5)]
    world.run(5 * MS)
    assert world.counts["commands"] == 0
    world.run(200 * MS)
    assert served == [[True]] * 5


def test_the_first_fair_waiter_keeps_its_place_for_its_last_attempt():
    world = healthy(2)
    (first, second), (server,) = world.clients, world.servers
    server.keys[b"a"] = (b"rival", FOREVER)
    served = start(first, block(first, "fair", 50 * MS, 0))
    world.run(20 * MS)
    start(second, block(second, "fair", FOREVER, 20 * MS))
    world.run(25 * MS)
    del server.keys[b"a"]  # like an expiry, this notifies no waiter
    world.run(10 * MS)
    assert served == [True]


def test_a_fair_wait_that_times_out_during_another_local_callers_attempt_is_refused():
    world = healthy(2)
    world.slowest_ns = 10 * MS
    holder, client = world.clients
    start(holder, block(holder, "plain", 0, 60_000 * MS))
    for wait_ms in range(10, 80, 3):
        world.run(100 * MS)
        plain = start(client, block(client, "plain", wait_ms * MS, 0))
        world.run(wait_ms * MS)
        writer = start(client, block(client, "fair", 5 * MS, 0))
        world.run(100 * MS)
        assert plain == writer == [False]


@pytest.mark.extra
def test_clients_that_overflow_the_stored_queue_keep_their_order_with_few_rejoins():
    world = healthy(4 * MAX_ENTRIES)
    world.check = lambda: None  # checking invariants is too slow with this many clients
    for client in world.clients:
        start(client, repeat(client, "fair", FOREVER, 3 * MS, times=4))
        world.run(MS)
    assert len(world.servers[0].keys[b"a" + QUEUE][0]) <= MAX_ENTRIES + 1
    world.run(5000 * MS)
    assert len(world.history) == 4 * len(world.clients)
    order = [lock.client for lock in world.history]
    for client in world.clients:
        turns = [i for i, each in enumerate(order) if each is client]
        assert max(b - a for a, b in itertools.pairwise(turns)) <= len(world.clients) + 2
    assert world.counts["script join"] < 4 * len(world.history)


def queue_behind(numbers, slow_ms):
    """Queue a client behind a holder and these entries. Returns the world and its result."""
    world = healthy(1)
    (client,), (server,) = world.clients, world.servers
    server.keys[b"a"] = (b"rival", FOREVER)
    for number in numbers:
        server.run("join", [b"a" + QUEUE, b"%015d%024d1" % (number, 0), b"60000"], server.now())
    for link in client.links.values():
        link.slow_ns = slow_ms * MS
    served = start(client, block(client, "plain", FOREVER, 0))
    world.run(3000 * MS)
    return world, served


@pytest.mark.parametrize(("slow_ms", "refreshes"), [(0, (16, 17)), (20, (3, 4))])
def test_a_client_far_back_in_the_queue_refreshes_rarely_only_if_replies_are_slow(
    slow_ms, refreshes
):
    world, served = queue_behind(range(1, 500), slow_ms)
    world.counts.clear()
    world.run(20_000 * MS)
    assert world.counts["script join"] in refreshes
    world.servers[0].keys.clear()
    world.run(20_000 * MS // refreshes[0])
    assert served == [True]


@pytest.mark.parametrize("hold_ms", range(0, 5000, 1000))
def test_a_gap_in_the_numbers_does_not_delay_a_client_with_slow_replies(hold_ms):
    world, served = queue_behind([1, 500], 20)
    (server,) = world.servers
    world.run(hold_ms * MS)
    server.free(b"a")
    for number in 1, 500:
        server.run("leave", [b"a" + QUEUE, b"%015d%024d1" % (number, 0)], server.now())
    world.run(100 * MS)
    assert served == [True]


def test_a_client_that_waits_for_many_names_refreshes_and_polls_them_in_batches():
    world = healthy(1)
    (client,), (server,) = world.clients, world.servers
    names = [b"%d" % i for i in range(40)]
    server.keys |= dict.fromkeys(names, (b"rival", FOREVER))
    client.session.settings.retry_delay_ns = 3_600_000 * MS
    served = [start(client, program.acquire(client, Request(1000, FOREVER), key)) for key in names]
    world.run(1000 * MS)
    world.counts.clear()
    rounds, begin = [], client._begin_round
    client._begin_round = lambda call: (rounds.append(call.step), begin(call))
    world.run(3000 * MS)
    assert all(
        server.expiry_ns(key + QUEUE, *server.keys[key + QUEUE][0]) > world.now for key in names
    )
    assert world.counts["script join"] >= 4 * len(names)
    assert len(rounds) < len(names)
    del server.keys[b"7"], server.keys[b"8"]
    world.run(1300 * MS)
    assert {names[i] for i, result in enumerate(served) if result} & {b"7", b"8"}


def test_waiters_send_a_failing_server_no_more_commands_than_a_healthy_one():
    world = healthy(6)
    (server,) = world.servers
    server.keys[b"a"] = (b"rival", FOREVER)
    world.no_quorum = lambda *_: None
    for client in world.clients:
        start(client, block(client, "fair", FOREVER, 0))
    world.run(1000 * MS)
    world.counts.clear()
    world.run(6000 * MS)
    before = world.counts.pop("commands")
    server.answers["script"] = b"-BUSY x\r\n"
    world.run(6000 * MS)
    assert 0 < world.counts["error BUSY"] <= world.counts["commands"] <= before


def test_a_semaphore_caller_that_loses_every_race_gives_up_soon_after_its_wait_ends():
    """Rivals take each permit that the caller has seen free, and release the others."""
    world = healthy(1)
    world.latency = lambda: 5 * MS
    (client,), (server,) = world.clients, world.servers

    def rival(words):
        server.keys = {words[1]: (b"rival", FOREVER)}
        world.stored.add(words[1])

    server.answers["SET"] = rival
    served = start(client, block(client, "permit", 100 * MS, 0))
    world.run(99 * MS)
    assert served == []
    # After its wait, a caller may try free permits for 50 ms more, and finish its last attempt.
    # Without that limit it would make 32 attempts of 20 ms each (`_MAX_RACES`, permit_waiter.py).
    world.run(101 * MS)
    assert served == [False]
