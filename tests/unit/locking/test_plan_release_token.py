"""A release by token: its result, its waits, and its effect on this client's own lock."""

import pytest
from support.plans import acquire, rest_of
from support.renewers import MaintenanceThread
from support.situations import acquired, away, counted, taken
from support.world import MS, World, name_of

from redlock_fast._locking.by_token import (
    announce_release,
    await_minority,
    query,
    release_as_holder,
    release_token,
)
from redlock_fast._locking.hold import HELD, LOST, RELEASED
from redlock_fast._locking.plan import ALL_MASTERS
from redlock_fast._locking.request import Request
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.timeouts import Timeouts
from redlock_fast._protocol.wire.commands import LOCKED, RELEASE
from redlock_fast.errors import NoQuorum


def as_holder(session, key, token):
    return release_as_holder(session, Round(RELEASE, session.engine.n, [key], [token]), key)


def watched():
    """Return a world, an extended lock in it, and the losses that its holder is told of."""
    world, hold = acquired()
    assert world.extend(hold)
    keeper = MaintenanceThread(world)
    keeper.add(hold)
    return world, hold, keeper.told


@pytest.mark.parametrize("plan", [release_token, as_holder])
def test_a_release_with_another_token_leaves_the_local_lock_alone(plan):
    world, hold, told = watched()
    assert world.run(plan(world.session, b"k", b"0" * 40)) is False
    assert (hold.state, told) == (HELD, [])
    assert world.values() == [hold.token] * 3
    assert world.tokens == [hold.token], "no detach begins, which would draw a token"


@pytest.mark.parametrize("label_suffix", [None, b" host"])
@pytest.mark.parametrize(("plan", "state"), [(release_token, LOST), (as_holder, RELEASED)])
def test_a_local_lock_ends_before_the_delete_of_its_token_is_sent(plan, state, label_suffix):
    world = World(3)
    world.session.label_suffix = label_suffix
    hold = world.acquire()
    round = next(steps := plan(world.session, b"k", world.tokens[0]))
    assert hold.state is state
    world.run_round(round)
    assert world.run(rest_of(steps, world)) is True
    assert hold.state is state
    assert world.clean()


@pytest.mark.parametrize("plan", [release_token, as_holder])
@pytest.mark.parametrize(("early_ns", "reason"), [(1, "foreign"), (0, "expired")])
def test_the_holder_of_a_token_whose_keys_are_gone_is_told_why(plan, early_ns, reason):
    world, hold, told = watched()
    world.sleep(hold.deadline_ns - early_ns - world.now)
    for master in world.masters:
        master.keys.clear()
    assert world.run(plan(world.session, b"k", hold.token)) is False
    assert told == [(hold, reason)]


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_a_holders_own_release_by_token_is_no_loss(is_confirmed):
    world, hold, told = watched()
    token = hold.token
    if is_confirmed:
        assert world.run(as_holder(world.session, b"k", token))
    else:
        with pytest.raises(NoQuorum):
            world.run(as_holder(away(world, 0, 1).session, b"k", token))
    assert (hold.state, hold.token, told) == (RELEASED, token, [])


def test_a_release_by_token_wakes_a_local_waiter_and_is_counted():
    world = taken(1, 1, retry_delay_ms=1000)
    step = next(waiter := acquire(world.session, Request(1000, 5000 * MS), b"k"))
    while isinstance(step, Round):
        world.run_round(step)
        step = waiter.send(world.now)
    step.notified = False
    assert world.run(release_token(world.session, b"k", b"rival"))
    assert step.notified
    assert counted(world)["released"] == 1
    waiter.close()


def test_an_announced_release_ends_the_lock_once_and_deletes_no_key():
    world, hold, told = watched()
    token = hold.token
    for master in world.masters:
        master.seen.clear()
        master.answers["script"] = b":1\r\n"
    for _ in range(2):
        world.run(announce_release(world.session, hold))
        assert (hold.state, hold.token, told) == (RELEASED, token, [])
        assert [[*map(name_of, each.seen)] for each in world.masters] == [["announce"]] * 3


@pytest.mark.parametrize("comes_back", [True, False])
def test_a_release_whose_connection_breaks_succeeds_only_if_its_delete_then_runs(comes_back):
    world, hold = acquired(1, 60_000, timeouts=Timeouts.adaptive())
    (master,) = world.masters
    world.begin(round := next(plan := release_token(world.session, b"k", hold.token)))
    master.stopped, master.up = True, comes_back
    world.cut(0)
    master.stopped = False
    world.engine.finish(round)
    if comes_back:
        assert world.run(rest_of(plan, world))
    else:
        with pytest.raises(NoQuorum, match="cannot release"):
            world.run(rest_of(plan, world))
    assert world.clean() == comes_back


def test_a_release_raises_if_a_failed_master_decides_whether_the_lock_was_held():
    world, hold = acquired()
    world.masters[1].keys.clear()
    world.masters[2].answers["script"] = b"-ERR failed\r\n"
    with pytest.raises(NoQuorum, match="cannot release"):
        world.run(release_token(world.session, b"k", hold.token))


@pytest.mark.parametrize(("name", "shown"), [("name", "name"), ("", b"prefix:name")])
def test_an_outage_is_reported_with_the_name_of_the_lock_or_else_its_key(name, shown):
    world, key = away(World(1), 0), b"prefix:name"
    for plan in (
        release_token(world.session, key, b"token", name),
        query(world.session, LOCKED, key, b"", ALL_MASTERS, name),
    ):
        with pytest.raises(NoQuorum) as raised:
            world.run(plan)
        assert raised.value.resource == shown


def test_a_release_waits_neither_for_a_silent_master_nor_for_one_that_has_confirmed_it():
    world, hold = acquired()
    world.masters[2].stopped = True
    assert world.run(release_token(world.session, b"k", hold.token))
    world.masters[0].connect_ns = 900 * MS
    world.cut(0)
    world.settle(20)
    assert world.engine.topology.masters[0].stats()["state"] == "connecting"
    began = world.now
    world.run(await_minority(world.session, world.rounds[-1]))
    assert world.now == began
