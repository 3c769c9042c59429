"""A lock whose SET skipped a master gets its key there, but only while it lasts (rule 7)."""

import pytest
from support.plans import started
from support.renewers import MaintenanceThread
from support.situations import acquired, away, heal
from support.world import (
    MS,
    T0,
    World,
    commands,
    connect,
    end_lingering,
    make_engine,
    name_of,
    set_round,
    take,
)

from redlock_fast._locking.by_token import release_token
from redlock_fast._locking.chosen_token import acquire_as
from redlock_fast._locking.renewal.extend import extend_one
from redlock_fast._locking.renewal.repair_plans import repair_key
from redlock_fast._locking.request import Request
from redlock_fast._protocol.round.round import single_round
from redlock_fast._protocol.wire.commands import ACQUIRE

LAST = 0b100


def on_a_bare_quorum(ttl_ms=5000):
    world = away(World(3), 2)
    hold = world.acquire(ttl_ms=ttl_ms)
    assert world.values() == [hold.token, hold.token, None]
    return world, hold


@pytest.mark.parametrize("is_dropped", [False, True])
@pytest.mark.parametrize("down_ms", [0, 1000])
def test_a_skipped_master_gets_the_key_once_it_is_ready(is_dropped, down_ms):
    world, hold = on_a_bare_quorum()
    keeper = MaintenanceThread(world)
    if is_dropped:
        world.session.dropped(hold)
    keeper.work(down_ms)
    heal(world)
    keeper.work(1000)
    assert world.values() == [hold.token] * 3
    assert world.masters[2].keys[b"k"][1] >= hold.deadline_ns


def test_a_grant_that_skipped_a_master_wakes_the_maintenance_thread():
    world = away(World(3), 2)
    due = []
    world.session.driver.call_at = due.append
    assert world.acquire()
    assert due == [world.now + 100 * MS]


def test_a_lock_that_can_still_be_handed_over_is_not_repaired():
    """The next holder's release would miss that key."""
    world, _ = on_a_bare_quorum()
    world.sleep(90 * MS)
    assert world.acquire(b"young", 5000)
    world.masters[2].up = True
    world.sleep(70 * MS)
    world.engine.want_connections()
    world.settle(10)
    MaintenanceThread(world).work(10)
    assert [*world.masters[2].keys] == [b"k"]


@pytest.mark.parametrize("end", ["released", "expired"])
def test_a_lock_that_has_ended_before_its_repair_begins_gets_no_key(end):
    world, hold = on_a_bare_quorum()
    heal(world)
    world.settle()
    if end == "released":
        assert world.release(hold)
    else:
        world.sleep(hold.deadline_ns - world.now)
    world.run(repair_key(world.session, hold, LAST))
    assert world.masters[2].count("SET") == 0


def test_a_repair_whose_master_is_gone_before_it_is_sent_is_repeated():
    world, hold = on_a_bare_quorum()
    heal(world)
    world.settle()
    round = next(plan := repair_key(world.session, hold, LAST))
    away(world, 2)
    world.run_round(round)
    assert next(plan, None) is None
    heal(world)
    MaintenanceThread(world).work(1000)
    assert world.values() == [hold.token] * 3
    assert world.release(hold)
    world.settle()
    assert world.clean()


def test_a_repair_that_was_not_sent_does_not_keep_the_release_from_a_master_with_the_key():
    world, hold = acquired(ttl_ms=60_000)
    round = next(plan := repair_key(world.session, hold, LAST))
    away(world, 2)
    world.run_round(round)
    assert next(plan, None) is None
    heal(world)
    assert world.release(hold)
    world.settle()
    assert world.clean()


def test_no_repair_begins_on_a_master_that_is_down():
    world, hold = on_a_bare_quorum()
    assert list(repair_key(world.session, hold, LAST)) == []


def test_skipped_masters_that_return_in_turn_each_get_the_key():
    world = away(World(5), 3, 4)
    hold, keeper = world.acquire(ttl_ms=5000), MaintenanceThread(world)
    for i in 3, 4:
        world.masters[i].up = True
        keeper.work(1000)
        assert world.values().count(hold.token) == i + 1


def test_a_repair_waits_until_a_quorum_has_confirmed_the_lock():
    world, hold = on_a_bare_quorum()
    keeper = MaintenanceThread(world)
    world.masters[2].up = True
    world.masters[0].answers["script"] = b"-ERR failed\r\n"
    keeper.work(1000)
    assert world.masters[1].count("script") > 0
    assert world.masters[2].count("SET") == 0
    heal(world)
    keeper.work(1000)
    assert world.values() == [hold.token] * 3


def test_no_query_for_a_repair_is_sent_while_too_few_masters_with_the_key_are_ready():
    world, _ = on_a_bare_quorum()
    world.masters[2].up = True
    MaintenanceThread(away(world, 0)).work(1000)
    assert [master.count("script") for master in world.masters] == [0] * 3


def test_a_lock_that_another_client_has_released_gets_no_key():
    world, hold = on_a_bare_quorum()
    heal(world)
    other = World(world.masters, now=world.now)
    assert other.run(release_token(other.session, b"k", hold.token))
    MaintenanceThread(world).work(1000)
    assert world.clean()
    assert world.masters[0].count("script") == 3, "the release, one query, and the delete of a loss"


@pytest.mark.parametrize("is_its_token", [True, False])
@pytest.mark.parametrize("is_dropped", [True, False])
def test_a_release_by_token_cancels_only_the_repair_of_that_token(is_dropped, is_its_token):
    """The release follows the query that confirms the lock. It finds no lock of a batch by key."""
    world = away(World(3), 2)
    (hold,), keeper = world.acquire_many([b"k"], 5000), MaintenanceThread(world)
    if is_dropped:
        world.session.dropped(hold)
    heal(world)
    world.masters[0].mute = True
    while not world.masters[0].count("script"):
        keeper.work(5)
    world.masters[0].mute = False
    token = hold.token if is_its_token else b"0" * 40
    assert world.run(release_token(world.session, b"k", token)) == is_its_token
    keeper.work(1000)
    assert world.values() == [None if is_its_token else hold.token] * 3


def test_a_lock_is_not_repaired_while_an_extension_may_be_shortening_it():
    world, hold = on_a_bare_quorum()
    heal(world)
    keeper, extension = MaintenanceThread(world), started(extend_one(world.session, hold, 1000))
    keeper.work(1000)
    assert world.masters[2].count("SET") == world.masters[0].count("script") == 0
    extension.close()
    keeper.work(1000)
    assert world.values() == [hold.token] * 3


def test_a_chosen_token_is_not_repaired_on_a_master_that_may_still_run_its_last_delete():
    world = World(3)
    world.masters[2].stopped = True
    world.run(release_token(world.session, b"k", b"chosen"))
    world.cut(2)
    heal(world)
    assert world.run(acquire_as(world.session, Request(5000), "k", b"k", b"chosen"))
    MaintenanceThread(world).work(1000)
    assert world.values() == [b"chosen", b"chosen", None]


@pytest.mark.parametrize("first_name", [0, 1])
@pytest.mark.parametrize("restarts", [0, 1, 2])
def test_one_server_under_two_names_has_one_vote_after_any_repair(restarts, first_name):
    """The name that stores a repaired key need not be the one that granted the lock."""
    world = World(5)
    names = world.masters[:2]
    names[1].keys = names[0].keys
    names[1 - first_name].stopped = True
    hold = world.acquire(ttl_ms=60_000)
    heal(world)
    for turn in range(restarts + 1):
        if turn:
            names[0].keys.clear()
        for _ in range(3):
            seen = [len(name.seen) for name in names]
            assert world.extend(hold, 60_000)
            world.settle(10)
            new = [words for name, n in zip(names, seen, strict=True) for words in name.seen[n:]]
            assert [*map(name_of, new)].count("extend") == 1
        assert world.values() == [hold.token] * 5
    for i in 3, 4:
        world.plant(i)
    assert world.extend(hold, 60_000) is False


def test_a_second_name_of_a_server_gets_no_vote_by_the_repair_of_another_master():
    world = World(5)
    world.masters[1].keys = world.masters[0].keys
    hold = world.acquire(ttl_ms=60_000)
    away(world, 1).masters[2].keys.clear()
    assert world.extend(hold, 60_000)
    heal(world)
    assert world.values() == [hold.token] * 5
    for i in 3, 4:
        world.plant(i)
    assert world.extend(hold, 60_000) is False


def test_masters_that_refused_the_lock_vote_once_they_have_stored_its_repairs():
    world = World(5)
    for i in 0, 1:
        world.plant(i, ms=100 + 1000 * i)
    hold = world.acquire(ttl_ms=60_000)
    for i in 0, 1:
        world.sleep(1000 * MS)
        assert world.extend(hold, 60_000)
        assert world.values().count(hold.token) == 4 + i
    world.settle(10)
    assert away(world, 3, 4).extend(hold, 60_000)


@pytest.mark.parametrize("down", range(3))
def test_every_connected_master_can_take_a_repair_and_no_other(down):
    engine = make_engine(3)
    for i in {0, 1, 2} - {down}:
        connect(engine, i)
    assert engine.topology.ready_for(b"k", T0) == 0b111 & ~(1 << down)


def test_a_round_for_other_masters_does_not_hide_one_that_awaits_a_connection():
    engine = make_engine(3)
    for i in 0, 1:
        connect(engine, i)
    end_lingering(engine)
    rounds = set_round(3, b"awaits"), single_round(ACQUIRE, 3, b"repaired", b"t", 1000, 0b011)
    for round in rounds:
        engine.start(round, T0)
    connect(engine, 2)
    assert [words[1] for words in commands(take(engine, 2))] == [b"awaits"]
