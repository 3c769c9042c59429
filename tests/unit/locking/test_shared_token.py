"""Two clients acquire with one chosen token. The one that is refused spares the other's keys."""

import pytest
from support.plans import rest_of
from support.world import ACQUIRE, MS, World

from redlock_fast._locking.chosen_token import acquire_as
from redlock_fast._locking.request import Contract, Request
from redlock_fast.errors import NoQuorum

OURS, RIVAL = b"chosen", b"rival"


def overtaken(values):
    """Return a world and a plan whose SET has found these keys, which its query did not find."""
    world = World(len(values))
    world.settings.contract = Contract(shares_keys=True, renews_past_deadline=True)
    steps = acquire_as(world.session, Request(60_000, 0), b"k", b"k", OURS)
    world.run_round(next(steps))
    world.settle()  # the plan waits for the slower replies here
    round = None
    while getattr(round, "command", None) != ACQUIRE:
        round = steps.send(world.now)
    for i, value in enumerate(values):
        if value:
            world.plant(i, value=value)
    return world, steps, round


@pytest.mark.parametrize(
    ("found", "is_granted", "left"),
    [
        ([OURS], False, [OURS]),
        ([OURS, OURS, OURS], True, [OURS, OURS, OURS]),
        ([OURS, OURS, RIVAL], True, [OURS, OURS, RIVAL]),
        ([OURS, OURS, None], True, [OURS, OURS, OURS]),
        ([None, OURS, RIVAL], True, [OURS, OURS, RIVAL]),
        ([None, None, OURS, OURS, OURS], True, [OURS] * 5),
        ([RIVAL, RIVAL, None], False, [RIVAL, RIVAL, None]),
        ([None, OURS, RIVAL, RIVAL, RIVAL], False, [None, OURS, RIVAL, RIVAL, RIVAL]),
    ],
    ids=str,
)
def test_a_refused_set_deletes_only_its_own_keys_and_none_of_a_quorum(found, is_granted, left):
    world, steps, round = overtaken(found)
    world.run_round(round)
    assert (world.run(rest_of(steps, world)) is not None) is is_granted
    world.settle()
    assert world.values() == left


def test_a_split_vote_does_not_wait_for_a_hung_master():
    world = World(3)
    world.settings.contract = Contract(shares_keys=True, renews_past_deadline=True)
    world.plant(0)
    world.masters[2].delay_ns = 60_000 * MS
    began = world.now
    assert world.run(acquire_as(world.session, Request(60_000, 0), b"k", b"k", OURS)) is None
    assert world.now - began < 10 * MS


def test_a_set_that_lacks_a_quorum_of_replies_spares_the_key_that_has_refused_it():
    world, steps, round = overtaken([OURS, None, None])
    for master in world.masters[1:]:
        master.answers["SET"] = b"-OOM command not allowed\r\n"
    world.run_round(round)
    with pytest.raises(NoQuorum):
        world.run(rest_of(steps, world))
    world.settle()
    assert world.values() == [OURS, None, None]
