"""What the replies to a release tell about its key, and about the notification of waiters."""

import pytest
from support.world import (
    EXTEND,
    FOREIGN,
    MISSING,
    NO,
    NO_QUORUM,
    OURS,
    OWNED,
    RELEASE,
    T0,
    YES,
    Master,
    World,
    commands,
    connect,
    forms,
    info,
    lose,
    many,
    ready_engine,
    receive,
    take,
)

from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.scripts import (
    NO_NUMSUB,
    PUBLISH_ALWAYS,
    PUBLISH_DENIED,
    PUBLISH_FAILED,
    PUBLISH_NEVER,
)


def start(engine, kind=RELEASE):
    engine.start(round := Round(kind, engine.n, [b"k"], [b"t"], -1), T0)
    return round


def deleted(refusals=0, had_subscriber=False):
    """The reply of a release that has deleted its key."""
    return b":%d\r\n" % (1 + had_subscriber + 4 * refusals)


@pytest.mark.parametrize("kind", [RELEASE, EXTEND, OWNED])
def test_only_a_release_that_has_deleted_its_key_may_report_refused_commands(kind):
    verdicts = {}
    for number in range(-3, 40):
        round = start(engine := ready_engine(), kind)
        receive(engine, 0, b":%d\r\n" % number, T0)
        verdicts[number] = round.verdict()
    yes = [base + 4 * bits for bits in range(8) for base in (1, 2)] if kind == RELEASE else [1]
    expected = dict.fromkeys(verdicts, NO_QUORUM) | {-1: NO, 0: NO} | dict.fromkeys(yes, YES)
    assert verdicts == expected


@pytest.mark.parametrize(
    ("replies", "mode", "may_publish"),
    [
        ([deleted()], [], True),
        ([deleted(NO_NUMSUB)], [PUBLISH_ALWAYS], True),
        ([deleted(PUBLISH_DENIED)], [], False),
        ([deleted(PUBLISH_DENIED), deleted()], [], False),
        ([deleted(PUBLISH_DENIED), deleted(had_subscriber=True)], [], True),
        ([deleted(PUBLISH_DENIED | NO_NUMSUB)], [PUBLISH_ALWAYS], False),
        ([deleted(PUBLISH_DENIED | NO_NUMSUB), deleted()], [PUBLISH_ALWAYS], True),
        ([deleted(PUBLISH_FAILED)], [PUBLISH_NEVER], False),
        ([deleted(PUBLISH_FAILED), deleted(NO_NUMSUB)], [PUBLISH_NEVER], False),
    ],
)
def test_releases_and_waiters_adapt_to_the_commands_that_a_server_refuses(
    replies, mode, may_publish
):
    engine = ready_engine()
    for reply in replies:
        start(engine)
        take(engine, 0)
        receive(engine, 0, reply, T0)
    start(engine)
    data = take(engine, 0)
    assert forms(data) == ["release"]
    assert commands(data)[0][5:] == mode
    assert engine.topology.may_publish() == may_publish


@pytest.mark.parametrize(
    ("replies", "has_deleted", "was_absent", "unconfirmed"),
    [
        ([OURS], False, False, 0b110),
        ([OURS, OURS], True, False, 0b100),
        ([OURS, MISSING], False, False, 0b100),
        ([FOREIGN, MISSING], False, True, 0b100),
        ([MISSING, MISSING, OURS], False, True, 0),
        ([OURS, b"-ERR no\r\n", OURS], True, False, 0b010),
    ],
)
def test_a_release_knows_which_masters_had_its_token(replies, has_deleted, was_absent, unconfirmed):
    round = start(engine := ready_engine(3))
    for i, reply in enumerate(replies):
        receive(engine, i, reply, T0)
    assert (round.has_deleted(), round.was_absent()) == (has_deleted, was_absent)
    assert round.unconfirmed() == unconfirmed
    assert round.pending() == (len(replies) < 2)
    assert not round.has_lost_reply()


@pytest.mark.parametrize(
    ("fault", "may_have_run"), [("a break", True), ("MASTERDOWN", True), ("READONLY", False)]
)
def test_a_repeated_delete_that_finds_no_key_proves_no_loss_if_the_first_may_have_run(
    fault, may_have_run
):
    round = start(engine := ready_engine())
    if fault != "a break":
        receive(engine, 0, b"-%s not now\r\n" % fault.encode(), T0)
    lose(engine, 0, "closed", "reset", T0)
    connect(engine)
    assert forms(take(engine, 0)) == ["release!"]
    receive(engine, 0, MISSING, T0)
    assert not round.pending()
    assert (round.has_lost_reply(), round.was_absent()) == (may_have_run, not may_have_run)
    assert round.may_have_deleted() == may_have_run


@pytest.mark.parametrize(("reply", "has_deleted"), [(OURS, True), (MISSING, False)])
def test_a_delete_may_have_run_as_soon_as_it_is_in_flight(reply, has_deleted):
    round = start(engine := ready_engine())
    assert round.may_have_deleted()
    receive(engine, 0, reply, T0)
    assert round.may_have_deleted() == has_deleted


@pytest.mark.parametrize(("single_reply", "combines"), [(MISSING, True), (OURS, False)])
def test_releases_are_no_longer_combined_once_that_has_missed_an_existing_key(
    single_reply, combines
):
    master = Master()
    master.answers["INFO"] = info("run")
    engine = World([master]).engine
    engine.start(many(RELEASE, 1, 2), T0)
    assert forms(take(engine, 0)) == ["release many!"]
    receive(engine, 0, b"+1-0\r\n", T0)
    assert forms(take(engine, 0)) == ["release!"]
    receive(engine, 0, single_reply, T0)
    assert engine.topology.combines == combines
