"""What the repeated lookups of a Sentinel set's primary do to its connection (rules 16 and 20)."""

import pytest
from support.sentinel_set import NEW, OLD, SentinelSet
from support.world import (
    EXTEND,
    MS,
    OURS,
    RELEASE,
    lose,
    one_round,
    receive,
    take,
)

from redlock_fast._protocol.timeouts import Timeouts

QUARANTINE = b"1000", b"1100", b""


@pytest.mark.parametrize(
    ("seeds", "minority", "epoch", "leaves_after_s"),
    [
        (3, False, 5, 1),
        (3, False, 0, 1),
        (2, False, 5, 1),
        (3, True, 6, 1),
        (3, True, 5, None),
        (3, True, 4, None),
        (1, False, 6, 1),
        (1, False, 5, 3),
    ],
)
def test_a_client_leaves_its_primary_for_a_majority_or_a_higher_epoch(
    seeds, minority, epoch, leaves_after_s
):
    sentinels = SentinelSet(seeds)
    for second in range(1, 6):
        sentinels.wait(1000, endpoint=NEW, minority=minority, epoch=epoch)
        assert sentinels.is_connected == (leaves_after_s is None or second < leaves_after_s)


@pytest.mark.parametrize(("minority", "stays"), [(False, True), (True, False)])
def test_only_a_majority_raises_the_epoch_that_a_failover_must_exceed(minority, stays):
    sentinels = SentinelSet()
    sentinels.wait(1000, epoch=9, minority=minority)
    sentinels.wait(1000, endpoint=NEW, epoch=6, minority=True)
    assert sentinels.is_connected == stays


def test_a_sole_seed_that_disagrees_is_asked_on_new_connections_until_it_agrees_again():
    """It may be a balancer, and a kept connection would stay with its one stale Sentinel."""
    sentinels = SentinelSet(seeds=1)
    for endpoint in NEW, NEW, OLD, NEW, NEW, OLD:
        sentinels.wait(1000, endpoint=endpoint)
    assert [request.is_disputed for request, _ in sentinels.lookups] == [False, True, True] * 2
    assert sentinels.is_connected


@pytest.mark.parametrize(
    ("seeds", "found", "is_trusted"),
    [
        (3, {}, True),
        (3, {"minority": True}, False),
        (3, {"outcome": "timeout"}, False),
        (1, {"endpoint": NEW}, False),
    ],
)
def test_one_sentinel_may_confirm_only_what_a_majority_last_said_of_the_connected_primary(
    seeds, found, is_trusted
):
    sentinels = SentinelSet(seeds)
    sentinels.wait(1000)
    sentinels.wait(1000, **found)
    sentinels.wait(1000)
    _, (_, result), (request, _) = sentinels.lookups
    assert request.expected is (result if is_trusted else None)


@pytest.mark.parametrize(
    ("found", "stays"), [({}, True), ({"endpoint": NEW}, False), ({"epoch": 7}, False)]
)
def test_with_a_quarantine_a_client_stays_only_for_the_same_primary_and_epoch(found, stays):
    """After a failover and back, only a new handshake starts the server's quarantine."""
    sentinels = SentinelSet(quarantine=QUARANTINE)
    sentinels.wait(1000, **found)
    assert sentinels.is_connected == stays


@pytest.mark.parametrize(("age_ms", "extends"), [(2999, True), (3000, False)])
def test_a_view_ends_3_s_after_the_start_of_the_last_successful_lookup(age_ms, extends):
    sentinels = SentinelSet(quarantine=QUARANTINE)
    sentinels.wait(1000, done=False)
    sentinels.lookups[0][1].done = True
    sentinels.wait(500, done=True, outcome="timeout")
    sentinels.wait(age_ms - 500)
    assert (sentinels.sends(EXTEND), sentinels.sends(RELEASE)) == (extends, True)


@pytest.mark.parametrize("quarantine", [None, QUARANTINE])
def test_a_deposed_primary_gets_only_deletes_until_it_has_replied(quarantine):
    sentinels = SentinelSet(quarantine=quarantine)
    assert sentinels.sends(EXTEND)
    sentinels.wait(1000, endpoint=NEW, epoch=6)
    sentinels.wait(1000, endpoint=OLD, epoch=5)
    assert (sentinels.sends(EXTEND), sentinels.sends(RELEASE)) == (False, True)
    assert len(sentinels.lookups) == 1
    receive(sentinels.engine, 0, OURS * 2, sentinels.now)
    assert not sentinels.is_connected


@pytest.mark.parametrize("quarantine", [None, QUARANTINE])
def test_a_lookup_from_before_a_reconnect_does_not_end_the_new_connection(quarantine):
    sentinels = SentinelSet(quarantine=quarantine)
    sentinels.wait(1000, done=False)
    lose(sentinels.engine, 0, "closed", "reset", sentinels.now)
    sentinels.wait(100, endpoint=NEW, epoch=6, done=True)
    sentinels.connect()
    sentinels.lookups[0][1].done = True
    sentinels.wait(100)
    assert sentinels.sends(EXTEND)


def test_a_slow_lookup_is_not_repeated_and_its_result_is_used():
    sentinels = SentinelSet()
    assert sentinels.sends(EXTEND)
    sentinels.wait(1000, endpoint=NEW, epoch=6, done=False)
    sentinels.wait(60_000)  # the overdue reply makes each tick do all its work
    receive(sentinels.engine, 0, OURS, sentinels.now)
    assert sentinels.is_connected
    ((_, result),) = sentinels.lookups
    result.done = True
    sentinels.wait(0)
    assert not sentinels.is_connected


def test_without_a_quarantine_failed_lookups_leave_the_connection_in_use():
    sentinels = SentinelSet()
    for _ in range(5):
        sentinels.wait(1000, outcome="timeout")
    assert sentinels.sends(EXTEND)


def test_all_sentinels_are_asked_while_the_primary_is_silent():
    sentinels = SentinelSet()
    sentinels.wait(1000)
    assert sentinels.sends(EXTEND)
    sentinels.wait(60_000)
    _, (request, _) = sentinels.lookups
    assert request.expected is None


def test_a_reconnect_does_not_prefer_the_primary_that_the_client_has_left():
    sentinels = SentinelSet()
    sentinels.wait(1000, endpoint=NEW, epoch=6)
    sentinels.connect()
    _, (request, _) = sentinels.lookups
    assert request.primary is None


def test_an_idle_client_starts_no_lookup():
    sentinels = SentinelSet()
    sentinels.wait(1000, done=False)
    sentinels.engine.warming = False
    sentinels.lookups[0][1].done = True
    sentinels.wait(5000)
    assert len(sentinels.lookups) == 1


def test_a_plain_servers_stalled_connection_stays_although_its_host_name_has_moved():
    server = SentinelSet(timeouts=Timeouts.adaptive(), url="redis://locks.test")
    server.now += 5000 * MS
    server.engine.start(round := one_round(EXTEND), server.now)
    take(server.engine, 0)
    server.wait(1, endpoint=NEW)
    server.wait(1000)
    assert server.lookups
    assert server.is_connected
    receive(server.engine, 0, OURS, server.now)
    assert round.votes() == (1, 0, 0)
    assert not server.is_connected
