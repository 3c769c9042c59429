"""A manual extension keeps the time that the native renewer has gained, and delays no renewal.

The native renewer is a thread that needs no GIL, and renews locks while Python code cannot run.
"""

from contextlib import suppress

import pytest
from support.world import MS

from redlock_fast._locking.renewal.extend import extend, extend_one
from redlock_fast._locking.request import Request
from redlock_fast.errors import NoQuorum
from simulation import program
from simulation.test_fairness import healthy, start


def test_extend_with_a_new_ttl_counts_a_native_renewal_whose_reply_is_still_unread():
    world = healthy(1)
    world.latency = lambda: 5 * MS
    (client,), (server,) = world.clients, world.servers
    client.has_loop = client.encrypted = False
    granted = start(client, program.acquire(client, Request(1000, 0, renew=True), b"a"))
    world.run(50 * MS)
    (lock,) = granted
    first_ns, key = lock.hold.deadline_ns, server.keys[b"a"]

    client.away = True
    while server.keys[b"a"] == key:
        world.run(MS)
    client.stopped = True  # before the reply to that renewal has arrived
    world.run(client.clock.when(first_ns - MS) - world.now)
    client.away = client.stopped = False

    # Step through `extend` by hand, so that the renewal's reply is still unread. `client.turn()`
    # would read it first, but a real client skips that if it has read its sockets recently.
    plan = extend(client.session, [lock.hold], 2000)
    assert next(plan) is None
    round = plan.send(client.now())
    assert lock.hold.deadline_ns > first_ns + 400 * MS
    client.engine.start(round, client.now())
    client.turn()
    world.run(20 * MS)  # the extension's reply arrives after the original deadline, `first_ns`
    client.engine.finish(round)
    with pytest.raises(StopIteration) as ended:
        plan.send(client.now())
    assert ended.value.value == [True]
    assert lock.is_held()


def _renewed_natively_until_just_before_the_deadline():
    """Set up a lock that is 1 ms before the deadline that its client has recorded.

    The native renewer has already extended the key, but that deadline does not reflect it yet.
    """
    world = healthy(1)
    world.latency = lambda: 5 * MS
    (client,) = world.clients
    client.has_loop = client.encrypted = False
    granted = start(client, program.acquire(client, Request(1000, 0, renew=True), b"a"))
    world.run(50 * MS)
    (lock,) = granted
    first_ns = lock.hold.deadline_ns
    client.away = True
    world.run(client.clock.when(first_ns - MS) - world.now)
    client.catch_up()
    assert lock.is_held()
    assert lock.hold.deadline_ns == first_ns
    return world, client, lock


@pytest.mark.parametrize("verb", ["extend", "start_renewal", "stop_renewal"])
def test_native_renewals_still_count_if_the_old_deadline_passes_during_a_call(verb):
    world, client, lock = _renewed_natively_until_just_before_the_deadline()
    checked_ns = client.now()
    world.now += 2 * MS  # the deadline passes just after the thread has read the clock
    if verb == "extend":
        plan = extend(client.session, [lock.hold], 2000)
        assert next(plan) is None
        plan.send(checked_ns)
    elif verb == "start_renewal":
        lock.watch(True, 5000 * MS)
    else:
        client.session.deadlines.untrack_expiry(lock.hold)
    assert lock.is_held()
    assert lock.hold.deadline_ns > checked_ns + 400 * MS


@pytest.mark.parametrize("step", ["check", "begin", "begin one", "judge"])
def test_a_stall_right_after_a_read_does_not_discard_later_renewals(step):
    world, client, lock = _renewed_natively_until_just_before_the_deadline()

    def read_then_stall():
        del client.catch_up
        client.catch_up()
        world.run(3000 * MS)
        return True

    if step == "check":
        world.run(2 * MS)
        client.catch_up = read_then_stall
    else:
        session, hold = client.session, lock.hold
        plan = extend_one(session, hold, 0) if step == "begin one" else extend(session, [hold], 0)
        assert next(plan) is None
        if step == "judge":
            round = plan.send(client.now())
            client.engine.start(round, client.now())
            client.turn()
            world.run(20 * MS)
            client.catch_up()
            client.engine.finish(round)
        world.run(3000 * MS)
        with suppress(StopIteration):
            plan.send(client.now())
    assert lock.is_held()


def test_a_failed_manual_extension_brings_the_next_renewal_forward():
    world = healthy(1)
    (client,), (server,) = world.clients, world.servers
    granted = start(client, program.acquire(client, Request(60_000, 0, renew=True), b"a"))
    world.run(50 * MS)
    (lock,) = granted
    first_ns, run = lock.hold.deadline_ns, server.run

    def fails():
        with pytest.raises(NoQuorum):
            yield from extend_one(client.session, lock.hold, 0)
        server.run = run

    server.run = lambda *_: b"-ERR failed\r\n"
    ended = start(client, fails())
    world.run(10_000 * MS)  # half of the time to the regular renewal
    assert ended
    assert lock.hold.deadline_ns > first_ns
