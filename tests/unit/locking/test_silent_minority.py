"""Whether an acquire waits for a silent master when some of the others grant and some refuse.

See rule 4 in docs/design.md.
"""

import pytest
from support.world import MS, World

from redlock_fast._locking.kinds.group import acquire_all
from redlock_fast._locking.request import Request
from redlock_fast._locking.telemetry import reports_of
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.round.rules import NO, YES
from redlock_fast._protocol.timeouts import Timeouts
from redlock_fast._protocol.wire.commands import ACQUIRE

TTL = 30_000


def split_world(n=3, ready=True, timeouts=None):
    """Return a world in which a rival has the key on the first server, so that votes are split."""
    world = World(n, timeouts=timeouts or Timeouts.adaptive(), ready=ready)
    world.plant(0)
    return world


def hang_last(world):
    world.masters[-1].stopped = True
    world.acquire(b"other", TTL)
    world.settle(100)
    return world


def resume_last(world, after_ms):
    world._later(0, after_ms * MS, lambda: setattr(world.masters[-1], "stopped", False))


def attempt(world, keys=(b"k",)):
    """Run one attempt to acquire `keys`.

    Returns the first key's verdict, the duration in ms, and the last master's outcome.
    """
    start = world.now
    world.run_round(round := Round(ACQUIRE, world.n, list(keys), world._draw(len(keys)), TTL))
    world.engine.clean_up(round)
    return round.verdict(), (world.now - start) // MS, reports_of(world.engine, round)[-1].outcome


@pytest.mark.parametrize("keys", [[b"k"], [b"k", b"free"]])
@pytest.mark.parametrize("timeouts", [Timeouts.adaptive(), Timeouts.fixed(50)])
def test_only_the_first_split_vote_waits_for_a_hung_server(keys, timeouts):
    world = split_world(timeouts=timeouts)
    world.masters[2].stopped = True
    assert attempt(world, keys) == (NO, 50, "timeout")
    for _ in range(100):
        assert attempt(world, keys) == (NO, 0, "suspect")
        world.settle(70)


@pytest.mark.parametrize("stage", ["connect", "handshake"])
def test_a_server_that_never_connects_delays_split_votes_only_briefly_per_dial(stage):
    world = split_world(ready=False)
    world.masters[2].stopped = True
    world.masters[2].connect_ns = 60_000 * MS * (stage == "connect")
    world.acquire(b"other", TTL)
    world.settle(600)
    assert attempt(world) == (NO, 0, "connecting")
    waited_ms = 0
    for _ in range(500):
        world.settle(20)
        waited_ms += attempt(world)[1]
    assert 0 < waited_ms <= 5 * 150
    assert attempt(world)[2] == "timeout"


def test_a_silent_server_is_waited_for_if_a_quorum_of_replies_needs_it():
    world = hang_last(split_world())
    world.masters[0].answers["SET"] = b"-OOM no\r\n"
    resume_last(world, 300)
    assert attempt(world) == (YES, 300, "granted")


def test_an_extension_waits_for_the_silent_server_that_can_save_its_lock():
    world = split_world()
    hold = world.acquire(ttl_ms=TTL)
    resume_last(hang_last(world), 300)
    assert world.extend(hold, TTL) is True


@pytest.mark.parametrize("keys", [[b"k"], [b"k", b"free"]])
def test_a_silent_server_that_resumes_before_the_quorum_has_replied_is_waited_for(keys):
    world = hang_last(split_world())
    world.masters[1].delay_ns, world.masters[2].delay_ns = 20 * MS, 15 * MS
    resume_last(world, 1)
    assert attempt(world, keys) == (YES, 31, "granted")


@pytest.mark.parametrize("breaks", [False, True])
def test_a_split_vote_waits_for_a_distant_server_but_not_for_a_silent_one(breaks):
    world = hang_last(split_world(5))
    world.masters[3].delay_ns = 40 * MS
    if breaks:
        world._later(0, 10 * MS, lambda: world.cut(4))
    assert attempt(world)[:2] == (YES, 40)


@pytest.mark.parametrize("was_down", [False, True])
def test_a_distant_server_that_is_still_connecting_is_waited_for(was_down):
    world = split_world(ready=False)
    world.masters[2].up = not was_down
    if was_down:
        world.settle(0)
        world.now += 20 * MS  # skip the reconnect backoff
    world.masters[2].up, world.masters[2].connect_ns = True, 200 * MS
    world.settle(100)
    assert world.acquire(ttl_ms=TTL)


def test_a_distant_server_does_not_lengthen_the_pause_before_a_retry():
    world = split_world()
    world.plant(2, value=b"another rival")
    for master, ms in zip(world.masters, (1, 2, 40), strict=True):
        master.delay_ns = ms * MS
    assert world.acquire(ttl_ms=TTL) is None
    assert world.pauses == [4 * MS]


def test_a_group_acquire_retries_and_succeeds_after_a_split_vote_on_a_later_name():
    """A rival has "a" on both running servers, but "b" on only one, so the vote on "b" is split.

    The rival's keys expire after 10 ms. That imitates a rival that gives up both names because our
    attempt has taken "b" on the second server.
    """
    world = World(3, timeouts=Timeouts.adaptive())
    world.masters[2].stopped = True
    for i, key in (0, b"a"), (1, b"a"), (0, b"b"):
        world.plant(i, key, ms=10)
    holds = world.run(acquire_all(world.session, Request(TTL, 0), {b"a": b"a", b"b": b"b"}))
    assert [world.values(hold.key)[:2] for hold in holds] == [[hold.token] * 2 for hold in holds]
