"""A server may still run the commands of a broken connection. Only their own locks are affected."""

import pytest
from support.world import MS, World

from redlock_fast._locking.by_token import query
from redlock_fast._locking.chosen_token import acquire_as
from redlock_fast._locking.request import Request
from redlock_fast._locking.transfer import adopt
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.wire.commands import ACQUIRE, EXTEND, OWNED, RELEASE, SHARE_EXTEND
from redlock_fast.errors import NoQuorum


def lose_command(world, kind, key, token, ttl_ms, masters=(0,)):
    for i in masters:
        world.masters[i].stopped = True
        world.begin(Round(kind, world.n, [key], [token], ttl_ms, 1 << i))
        world.cut(i)
        world.masters[i].stopped = False
    world.settle()


@pytest.mark.parametrize(
    ("kind", "key", "token", "ttl_ms", "masters", "lasts_ms"),
    [
        (EXTEND, b"k", None, 2000, [0, 1], 1978),
        (SHARE_EXTEND, b"k", None, 2000, [0, 1], 1978),
        (EXTEND, b"k", None, 10_000, [0, 1], 9898),
        (EXTEND, b"k", None, 30_000, [0, 1], 29_698),
        (EXTEND, b"k", None, 2000, [2], 29_698),
        (EXTEND, b"other", None, 2000, [0, 1], 29_698),
        (EXTEND, b"k", b"other", 2000, [0, 1], 29_698),
        (ACQUIRE, b"k", None, 2000, [0, 1], 29_698),
        (OWNED, b"k", None, -1, [0, 1], 29_698),
    ],
)
def test_only_a_lost_shorter_extension_of_the_same_lock_limits_its_deadline(
    kind, key, token, ttl_ms, masters, lasts_ms
):
    world = World(3)
    hold = world.acquire(ttl_ms=2000)
    assert world.extend(hold, 2000)
    lose_command(world, kind, key, token or hold.token, ttl_ms, masters)
    assert world.extend(hold, 30_000)
    assert hold.deadline_ns == world.now + lasts_ms * MS


@pytest.mark.parametrize(("masters", "lasts_ms"), [([0, 1], 1978), ([2], 29_698)])
def test_a_lost_shorter_extension_also_limits_a_lock_that_adopts_its_token(masters, lasts_ms):
    world = World(3)
    first = world.acquire(ttl_ms=2000)
    lose_command(world, EXTEND, b"k", first.token, 2000, masters)
    hold = world.run(adopt(world.session, Request(30_000), "k", b"k", first.token))
    assert hold.deadline_ns == world.now + lasts_ms * MS
    assert world.extend(hold, 30_000)
    assert hold.deadline_ns == world.now + lasts_ms * MS


def test_a_lost_delete_blocks_an_acquire_only_with_the_same_key_and_chosen_token():
    def acquire(key, token):
        return world.run(acquire_as(world.session, Request(1000, 0), key, key, token))

    world = World(1)
    lose_command(world, RELEASE, b"k", b"token", -1)
    with pytest.raises(NoQuorum, match="a delete of this token may still arrive"):
        acquire(b"k", b"token")
    assert acquire(b"other", b"token")
    assert acquire(b"k", b"other")
    world.sleep(60_000 * MS)
    assert acquire(b"k", b"token")


def test_a_lock_is_not_adopted_once_a_lost_shorter_extension_could_have_ended_it():
    world = World(1, patience_ms=1000)
    first = world.acquire(ttl_ms=2000)
    lose_command(world, EXTEND, b"k", first.token, 100)
    world.masters[0].delay_ns = 200 * MS
    assert world.run(adopt(world.session, Request(30_000), "k", b"k", first.token)) is None


@pytest.mark.parametrize(("n", "masters"), [(1, [0]), (3, [0, 1])])
def test_a_doubt_that_arises_after_an_adoption_limits_the_later_extensions(n, masters):
    world = World(n)
    first = world.acquire(ttl_ms=2000)
    hold = world.run(adopt(world.session, Request(10_000), "k", b"k", first.token))
    deadline_ns = hold.deadline_ns
    world.sleep(1000 * MS)
    lose_command(world, EXTEND, b"k", first.token, 2000, masters)
    assert world.extend(hold, 10_000)
    assert hold.deadline_ns == deadline_ns


def test_an_adopted_lock_is_not_limited_by_the_discarded_doubts_of_other_locks():
    world = World(1)
    first = world.acquire(ttl_ms=10_000)
    hold = world.run(adopt(world.session, Request(10_000), "k", b"k", first.token))
    for part in range(3):
        world.masters[0].stopped = True
        for each in range(3000):
            world.begin(Round(EXTEND, 1, [b"%d:%d" % (part, each)], [b"t"], 100))
        world.cut(0)
        world.masters[0].stopped = False
        assert world.run(query(world.session, OWNED, b"k", hold.token, 1))
    assert world.engine.topology.lost_ttl_ms(b"k", first.token, 0) == 100
    assert world.extend(hold, 10_000)
    assert hold.deadline_ns == world.now + 9898 * MS
