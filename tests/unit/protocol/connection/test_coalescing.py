"""Releases or extensions in one socket write are combined into one command with equal results."""

import random

import pytest
from support.world import (
    BY_SHA,
    BY_TEXT,
    MS,
    NO,
    YES,
    Master,
    World,
    info,
    many,
    receive,
    take,
    verbs,
)

from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.wire.commands import ACQUIRE, EXTEND, JOIN, LOCKED, RELEASE


def make_world(mode="standalone"):
    """Return a world with one master, which has already received the single-key scripts."""
    master = Master()
    master.answers["INFO"] = info("run", redis_mode=mode)
    world = World([master])
    for kind in RELEASE, EXTEND:
        world.run_round(many(kind, 1, 1, 1000))
    master.seen.clear()
    return world


def is_combined(words):
    return (BY_SHA | BY_TEXT).get(words[1], "").endswith("many")


def run(world, kind, count):
    round = many(kind, 1, count, 60_000)
    world.run_round(round)
    return list(round.verdicts())


@pytest.mark.parametrize(
    ("queued", "sent"),
    [
        ("Ra", ["release"]),
        ("Ra Rb Rc", ["release many"]),
        ("Ra Sa Rb Sb Rc", ["release many", "SET", "SET"]),
        ("Ra Sb Rb Rc", ["release", "SET", "release many"]),
        ("Ra Jq Rb", ["release", "join", "release"]),
        ("Ea Eb Ra Rb", ["extend many", "release many"]),
    ],
)
def test_queued_releases_or_extensions_are_combined_unless_a_command_between_conflicts(
    queued, sent
):
    world = make_world()
    kinds = {"R": RELEASE, "S": ACQUIRE, "E": EXTEND, "J": JOIN}
    for _ in range(2):  # the second pass must not be combined with commands already sent
        for kind, key in queued.split():
            world.begin(Round(kinds[kind], 1, [key.encode()], [b"t"], 1000))
        assert verbs(take(world.engine, 0)) == sent


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(10))
def test_combined_commands_give_the_same_results_and_keys_as_single_commands(seed):
    def play(mode):
        world, draw = make_world(mode), random.Random(seed)
        for _ in range(400):
            kind = draw.choice([ACQUIRE, ACQUIRE, RELEASE, RELEASE, EXTEND, LOCKED])
            picks = draw.sample(range(90), draw.choice([1] * 20 + [2, 9, 70]))
            keys = [b"k" * (1 + 2 * pick) for pick in picks]
            round = Round(kind, 1, keys, draw.choices([b"x", b"yy"], k=len(keys)), 60_000)
            if kind == EXTEND:
                round.ttls = [draw.randint(5000, 200_000) for _ in keys]
            world.begin(round)
            if draw.random() < 0.1:
                draw.choice([world.flush, lambda: world.settle(1)])()
        world.settle()
        assert world.engine.topology.nodes[0].in_flight == 0
        assert not world.engine.has_deletes()
        assert any(map(is_combined, world.masters[0].seen)) == (mode == "standalone")
        return [round.verdicts() for round in world.rounds], world.masters[0].keys

    assert play("standalone") == play("cluster" if seed % 2 else None)


@pytest.mark.parametrize("kind", [RELEASE, EXTEND])
def test_a_large_batch_is_sent_in_script_calls_of_at_most_64_keys(kind):
    world = make_world()
    run(world, ACQUIRE, 2000)
    assert run(world, kind, 2000) == [YES] * 2000
    calls = world.masters[0].seen[2000:]
    assert [int(words[2]) for words in calls] == [64] * 31 + [16]


@pytest.mark.parametrize("kind", [RELEASE, EXTEND])
@pytest.mark.parametrize("error", ["NOPERM", "CROSSSLOT", "ERR", "MOVED", "NOSCRIPT"])
def test_a_refused_combined_call_is_resent_key_by_key(kind, error):
    world = make_world()
    refusal = f"-{error} no\r\n".encode()
    world.masters[0].answers["script"] = lambda words: refusal if is_combined(words) else None
    run(world, ACQUIRE, 99)
    assert run(world, kind, 100) == [YES] * 99 + [NO]
    assert world.engine.topology.nodes[0].connection.pipeline.combines == (error == "NOSCRIPT")
    assert world.engine.topology.nodes[0].counts.errors == {}


@pytest.mark.parametrize("kind", [RELEASE, EXTEND])
def test_combining_is_disabled_if_a_proxy_routes_a_call_to_one_shard(kind):
    world = make_world()
    world.masters[0].answers["script"] = lambda words: b"+---0\r\n" if is_combined(words) else None
    run(world, ACQUIRE, 3)
    assert run(world, kind, 3) == [YES] * 3
    assert not world.engine.topology.nodes[0].connection.pipeline.combines


@pytest.mark.parametrize(
    "reply", [b"+110", b"+11110", b"+1130", b"+1118", b"+OK", b":1110", b"$-1", b"-READONLY no"]
)
def test_a_bad_reply_to_a_combined_release_gives_no_vote_and_the_deletes_are_retried(reply):
    world = make_world()
    answers = world.masters[0].answers
    answers["script"] = lambda words: reply + b"\r\n" if is_combined(words) else None
    run(world, ACQUIRE, 3)
    assert YES not in run(world, RELEASE, 3)
    world.settle(1000)
    assert world.masters[0].keys == {}


def test_combining_stops_after_a_bulk_reply_that_arrives_behind_another_reply():
    world = make_world()
    master = world.masters[0]
    master.answers["script"] = lambda words: b"$4\r\n1110\r\n" if is_combined(words) else None
    run(world, ACQUIRE, 3)
    other = many(LOCKED, 1, 1, 60_000)
    world.engine.start(other, world.now)
    run(world, RELEASE, 3)
    assert other.may_retry  # so its call repeats it
    world.settle(1000)
    assert master.keys == {}
    assert sum(len(words) > 1 and is_combined(words) for words in master.seen) == 1


def test_stats_count_a_reply_for_each_lock_of_a_combined_call():
    world = make_world()
    (node,) = world.engine.topology.nodes
    run(world, ACQUIRE, 5)
    before = node.stats()["replies"]
    run(world, RELEASE, 5)
    assert is_combined(world.masters[0].seen[-1])
    assert node.stats()["replies"] == before + 5


def test_pending_deletes_are_combined():
    world = make_world()
    world.begin(many(RELEASE, 1, 5))
    take(world.engine, 0)
    receive(world.engine, 0, b"-BUSY now\r\n", world.now)
    world.engine.tick(world.now + 1000 * MS)
    assert verbs(take(world.engine, 0)) == ["release many"]
