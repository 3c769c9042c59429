"""What a round tells its plan: who has granted it, why it has failed, and when to give up."""

import asyncio
import os

import pytest
from support.fakes import PASS, SILENCE
from support.helpers import run_script
from support.world import (
    MS,
    NIL,
    NO,
    NO_QUORUM,
    OK,
    OURS,
    T0,
    YES,
    Master,
    World,
    begin_dial,
    connect,
    connection_of,
    info,
    lose,
    make_engine,
    many,
    ready_engine,
    receive,
    set_round,
    take,
    verbs,
)

from redlock_fast import NoQuorum
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.timeouts import Timeouts
from redlock_fast._protocol.wire.commands import ACQUIRE, ADOPT, EXTEND, RELEASE, SHARE
from redlock_fast.asyncio import Redlock

ERROR = b"-NOPERM no\r\n"


# -- who has granted a lock ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("replies", "expected"),
    [
        ([OK, OK], [1, 1]),
        ([OK, NIL], [1, 0]),
        ([], [0, 0]),
        ([OK], [0, 0]),
        ([OK, ERROR], [0, 0]),
        ([ERROR, OK], [0, 0]),
    ],
)
def test_a_master_has_granted_an_item_only_after_usable_replies_to_the_whole_batch(
    replies, expected
):
    engine = ready_engine()
    engine.start(round := many(ACQUIRE, 1, 2, 1000), T0)
    receive(engine, 0, b"".join(replies), T0 + MS)
    assert [round.granted(item, T0 + MS) for item in (0, 1)] == expected
    assert [round.granted(item, T0 + MS - 1) for item in (0, 1)] == [0, 0]


def test_a_slow_master_has_not_granted_the_items_that_it_was_never_sent():
    engine = ready_engine(3)
    engine.start(round := many(EXTEND, 3, 1100, 1000), T0)
    while not round.ended:
        for i in 0, 1:
            receive(engine, i, OURS * engine.topology.nodes[i].in_flight, T0)
    engine.finish(round)
    receive(engine, 2, OURS * engine.topology.nodes[2].in_flight, T0)
    assert round.reached(1099) == round.granted(1099, FOREVER) == 0b011


def test_a_master_has_not_confirmed_a_delete_that_waits_for_its_connection():
    engine = make_engine(3)
    connect(engine, 0)
    engine.start(round := Round(RELEASE, 3, [b"k"], [b"t"]), T0)
    receive(engine, 0, OURS, T0)
    assert round.granted(0, FOREVER) == 0b001


@pytest.mark.parametrize(
    ("kind", "n", "reply", "expected"),
    [
        (ACQUIRE, 1, OK, True),
        (ACQUIRE, 1, ERROR, True),
        (ACQUIRE, 1, NIL, False),
        (ACQUIRE, 3, NIL, True),
        (ADOPT, 1, OURS, False),
        (ADOPT, 3, OURS, False),
    ],
)
def test_an_abandoned_attempt_is_deleted_but_an_abandoned_adoption_keeps_its_key(
    kind, n, reply, expected
):
    engine = ready_engine(n)
    engine.start(round := Round(kind, n, [b"k"], [b"t"], 1000), T0)
    for i in range(n):
        receive(engine, i, reply, T0)
    assert round.needs_delete(0) == expected


def quarantine_world():
    master = Master()
    master.answers["INFO"] = info("run")
    return World([master], quarantine=(b"1000", b"0", b"1"))


def test_a_refused_fenced_attempt_does_not_take_the_number_of_the_previous_reply():
    world, round = quarantine_world(), many(ACQUIRE, 1, 2, 1000)
    round.min_fence = 5
    world.plant(0, b"k1")
    world.run_round(round)
    assert (list(round.verdicts()), round.counts) == ([YES, NO], [{0: 5}, {}])


def test_a_read_lock_stays_shared_if_its_round_has_a_fencing_hint():
    world, round = quarantine_world(), Round(SHARE, 1, [b"k"], [b"t"], 1000)
    round.min_fence = 5
    world.begin(round)
    assert verbs(take(world.engine, 0)) == ["guarded share"]


# -- masters that fail or are silent ---------------------------------------------------------------


def test_late_grants_do_not_hide_that_a_round_has_ended_without_a_quorum():
    engine = ready_engine(3)
    engine.start(round := set_round(3), T0)
    engine.tick(T0 + 50 * MS)
    for i in range(3):
        receive(engine, i, OK, T0 + 60 * MS)
        assert (round.verdict(), round.lacks_quorum()) == (NO_QUORUM, True)


def test_each_master_whose_connection_broke_votes_once_on_a_repeated_delete():
    engine = ready_engine(5)
    engine.start(round := Round(RELEASE, 5, [b"k"], [b"t"]), T0)
    for i in 0, 1:
        lose(engine, i, "closed", "reset", T0)
    for i in 0, 1:
        connect(engine, i)
        receive(engine, i, OURS, T0)
    assert round.votes() == (0, 0, 2)
    assert round.unconfirmed() == 0b11100


def test_a_split_vote_is_refused_at_once_if_the_other_masters_were_already_silent():
    engine = ready_engine(5, timeouts=Timeouts.adaptive())
    engine.start(earlier := set_round(5, b"earlier"), T0)
    for i in range(3):
        receive(engine, i, OK, T0)
    engine.finish(earlier)
    engine.tick(now := T0 + 100 * MS)
    engine.start(round := set_round(5), now)
    for i, reply in enumerate([OK, OK, NIL]):
        receive(engine, i, reply, now)
    assert round.verdict() == NO
    assert [word for word, _, _ in round.outcomes()[3:]] == ["suspect", "suspect"]


@pytest.mark.parametrize("asked", [0b111, 0b101, 0b011, 0b110])
def test_a_round_that_cannot_be_sent_gets_one_vote_from_each_master(asked):
    engine = make_engine(3)
    engine.fail_unsent(round := Round(EXTEND, 3, [b"k"], [b"t"], 1000, asked), "no sockets", T0)
    failed = asked.bit_count()
    assert (round.verdict(), round.votes()) == (NO_QUORUM, (0, 3 - failed, failed))
    words = [word for word, _, _ in round.outcomes()]
    assert words == ["refused" if asked >> i & 1 else "unasked" for i in range(3)]
    reasons = {round.reason_of(i, word) for i, word in enumerate(words)}
    assert reasons - {"unasked"} == {"unopened"}


def test_the_reason_of_a_failure_does_not_describe_another_outcome():
    engine = ready_engine()
    engine.start(round := set_round(1), T0)
    engine.broke(connection_of(engine, 0), "TLS", "a bad record", T0, "alert")
    assert [round.reason_of(0, word) for word in ("TLS", "granted")] == ["alert", "granted"]


# -- time limits -----------------------------------------------------------------------------------


@pytest.mark.parametrize("is_connected", [False, True])
def test_only_a_round_that_was_sent_can_have_a_silent_quorum(is_connected):
    """Its call repeats such a round, which must not happen to one that has waited to connect."""
    engine = make_engine(timeouts=Timeouts.adaptive())
    (connect if is_connected else begin_dial)(engine, 0, T0)
    engine.tick(T0)
    round = set_round(1)
    round.share_patience(100 * MS)
    engine.start(round, T0)
    engine.tick(T0 + 100 * MS)
    assert (round.verdict(), round.silent_quorum) == (NO_QUORUM, is_connected)


def test_a_reply_gives_a_batch_more_time_but_never_less_and_not_after_its_end():
    engine = ready_engine(3)
    engine.start(round := many(ACQUIRE, 3, 2, 1000), T0)
    for i, read_ms, check_ms in (0, 20, 70), (1, 10, 70), (0, 30, 80), (1, 30, 80), (2, 40, 80):
        receive(engine, i, OK, T0 + read_ms * MS)
        assert round.next_check_at == T0 + check_ms * MS
    assert list(round.verdicts()) == [YES, YES]


def test_a_task_is_resumed_when_its_round_times_out(make_fake):
    fake = make_fake(lambda command, _: SILENCE if command[0] == b"SET" else PASS)

    async def attempt():
        async with Redlock(fake.url, master_timeout=20) as client:
            with pytest.raises(NoQuorum):
                await asyncio.wait_for(client.acquire("k", 1000, wait=0), 5)

    asyncio.run(attempt())


# -- a lack of memory ------------------------------------------------------------------------------

# The votes on these items need two allocations, of 10 and 8 MB. Each limit refuses one of them.
WITHOUT_MEMORY = """
import resource
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.wire.commands import RELEASE

keys, limits = [b"k"] * 2_000_000, resource.getrlimit(resource.RLIMIT_AS)
for room in 9_000_000, 11_000_000:
    with open("/proc/self/statm") as file:
        used = int(file.read().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used + room, limits[1]))
    try:
        Round(RELEASE, 1, keys, keys, -1, 0)
    except MemoryError as error:
        print(error)
    resource.setrlimit(resource.RLIMIT_AS, limits)
"""


@pytest.mark.linux("RLIMIT_AS")
@pytest.mark.skipif("libasan" in os.environ.get("LD_PRELOAD", ""), reason="ASan would abort")
def test_a_batch_whose_votes_do_not_fit_in_memory_raises_memory_error():
    done = run_script(WITHOUT_MEMORY)
    assert done.stdout.splitlines() == ["no memory for a round"] * 2, done.stderr
