"""Which masters the engine sends to and waits for: backoff, limits, batches, timeouts, deletes."""

from __future__ import annotations

import gc
import sys

import pytest
from support.world import (
    ACQUIRE,
    DOWN,
    EXTEND,
    FOREIGN,
    LOCKED,
    MISSING,
    MS,
    NIL,
    NO,
    NO_INFO,
    NO_QUORUM,
    OK,
    OURS,
    OWNED,
    READY,
    RELEASE,
    T0,
    UNDECIDED,
    YES,
    World,
    begin_dial,
    commands,
    connect,
    connection_of,
    due,
    end_lingering,
    lose,
    make_engine,
    many,
    opened,
    ready_engine,
    receive,
    set_round,
    stats_of,
    take,
    verbs,
)

from redlock_fast._protocol.engine.engine import Engine
from redlock_fast._protocol.round.round import Round

# When a `Round` (one command to all masters) that starts at T0 times out. The engines of these
# tests wait 50 ms for a reply.
LIMIT = T0 + 50 * MS
LOADING = b"-LOADING Redis is loading the dataset in memory\r\n"


def release_round(n: int, asked: int = 0xFFFFFFFF) -> Round:
    return Round(RELEASE, n, [b"k"], [b"t"], -1, asked)


def words(round: Round) -> list[str | None]:
    return [word for word, _, _ in round.outcomes()]


def sent(engine: Engine) -> list[list[str]]:
    """Remove the commands queued for each master, and return their names."""
    return [verbs(take(engine, i)) for i in range(engine.n)]


def make_suspect(engine: Engine, i: int, now: int = T0) -> Round:
    """Leave a SET to master `i` unanswered for the 50 ms before `now`, and return its round.

    The overdue reply makes the master "suspect": it is sent no new SET until it replies.
    """
    round = set_round(engine.n, b"old", b"old")
    engine.start(round, now - 50 * MS)
    for other in range(engine.n):
        if other != i:
            receive(engine, other, OK, now - 50 * MS)
    engine.tick(now)
    engine.finish(round)
    assert engine.topology.nodes[i].suspect
    for other in range(engine.n):
        take(engine, other)
    return round


# -- which masters are sent a command -------------------------------------------------------------


@pytest.mark.parametrize("kind", [ACQUIRE, EXTEND, RELEASE, OWNED, LOCKED])
def test_a_master_that_connects_during_a_round_is_sent_the_command_and_votes(kind: int) -> None:
    engine = make_engine(3)
    for i in (0, 1):
        connect(engine, i)
    end_lingering(engine)
    round = Round(kind, 3, [b"k"], [b"t"], 1000 if kind in (ACQUIRE, EXTEND) else -1)
    engine.start(round, T0)
    assert round.unready_mask == 0b100
    name = sent(engine)[0]
    receive(engine, 0, OK if kind == ACQUIRE else OURS, T0)
    receive(engine, 1, b"-OOM no\r\n", T0)
    assert round.verdict() == UNDECIDED  # the result depends on the third master
    connect(engine, 2, T0 + 20 * MS)
    assert round.unready_mask == 0
    assert verbs(take(engine, 2)) == name
    receive(engine, 2, OK if kind == ACQUIRE else OURS, T0 + 21 * MS)
    assert round.ended
    assert round.verdict() == YES
    assert round.outcomes()[2][2] == 21.0


def test_a_master_that_becomes_ready_after_the_round_gets_no_set() -> None:
    engine = make_engine(3)
    for i in (0, 1):
        connect(engine, i)
    end_lingering(engine)
    decided, late = set_round(3, b"a"), set_round(3, b"b")
    engine.start(decided, T0)
    engine.start(late, T0)
    for i in (0, 1):
        receive(engine, i, OK, T0)
    assert decided.verdict() == YES
    engine.finish(decided)
    engine.tick(LIMIT)
    engine.finish(late)
    connect(engine, 2, LIMIT)
    assert take(engine, 2) == b""
    assert decided.reached() == late.reached() == 0b011


def test_a_master_that_connects_after_the_quorum_has_granted_gets_no_set() -> None:
    engine = make_engine(3)
    for i in (0, 1):
        connect(engine, i)
    round = set_round(3)
    engine.start(round, T0)
    for i in (0, 1):
        receive(engine, i, OK, T0)
    connect(engine, 2, T0)
    assert take(engine, 2) == b""


def test_a_master_whose_backoff_ends_as_the_round_is_decided_gets_no_set() -> None:
    engine = ready_engine(3)
    first = set_round(3, b"first")
    engine.start(first, T0)
    receive(engine, 2, LOADING, T0)
    engine.finish(first)
    round = set_round(3)
    engine.start(round, T0 + 5 * MS)
    for i in range(2):
        receive(engine, i, OK, T0 + 5 * MS)  # the reply to the first round's SET
    take(engine, 2)
    receive(engine, 0, OK, T0 + 5 * MS)
    receive(engine, 1, OK, T0 + 10 * MS)
    assert round.verdict() == YES
    assert take(engine, 2) == b""
    assert round.reached() == 0b011


@pytest.mark.case("C36")
@pytest.mark.case("C41")
def test_a_round_fails_at_once_if_a_majority_has_just_failed_to_connect() -> None:
    engine = make_engine(3)
    connect(engine, 0)
    for i, word in ((1, "refused"), (2, "timeout")):
        now = T0
        # Eight failures raise the reconnect backoff to 500 ms, beyond the SET's timeout of 50 ms.
        for _ in range(8):
            begin_dial(engine, i, now)
            lose(engine, i, word, f"{word}!", now)
    round = set_round(3)
    engine.start(round, T0)
    assert round.ended
    assert round.verdict() == NO_QUORUM
    assert round.outcomes()[1:] == [("refused", "refused!", None), ("timeout", "timeout!", None)]
    assert engine.topology.nodes[0].in_flight == 1
    engine.clean_up(round)
    assert sent(engine) == [["SET", "release"], [], []]


def back_off(engine: Engine, i: int, word: str, times: int = 8) -> int:
    """Fail `times` connection attempts to master `i`. Return the time of the last failure."""
    now = T0
    for _ in range(times):
        now = max(now, engine.topology.nodes[i].health.retry_ns)
        begin_dial(engine, i, now)
        lose(engine, i, word, f"{word}!", now)
    return now


@pytest.mark.case("C136")
@pytest.mark.parametrize("word", ["refused", "timeout", "closed"])
def test_down_masters_are_redialled_before_their_backoff_ends_if_the_quorum_needs_them(
    word: str,
) -> None:
    engine = make_engine(3)
    connect(engine, 0)
    now = max(back_off(engine, 1, word), back_off(engine, 2, word)) + 20 * MS
    assert due(engine, now) == 0
    round = set_round(3)
    engine.start(round, now)
    assert not round.ended
    assert due(engine, now) == 0b110
    assert engine.next_ns() <= now
    connect(engine, 1, now)
    assert verbs(take(engine, 1)) == ["SET"]
    begin_dial(engine, 2, now)
    lose(engine, 2, "refused", "no", now)
    receive(engine, 0, OK, now)
    receive(engine, 1, OK, now)
    assert round.verdict() == YES


def test_down_masters_stay_in_backoff_if_the_quorum_does_not_need_them() -> None:
    engine = make_engine(3)
    for i in (0, 1):
        connect(engine, i)
    now = back_off(engine, 2, "refused") + 20 * MS
    round = set_round(3)
    engine.start(round, now)
    assert round.votes() == (0, 0, 1)
    assert due(engine, now) == 0


@pytest.mark.parametrize("reply", [b"-WRONGPASS no\r\n", b"-LOADING no\r\n", b"HTTP/1.1 400 x\r\n"])
def test_a_master_that_rejects_the_handshake_stays_in_backoff_even_if_needed(
    reply: bytes,
) -> None:
    engine = make_engine(1)
    now = T0
    dials = 0
    for ms in range(2000):
        now = T0 + ms * MS
        round = set_round(1)
        engine.start(round, now)
        if due(engine, now):
            dials += 1
            begin_dial(engine, 0, now)
            opened(engine, 0, now)
            receive(engine, 0, reply, now)
        engine.finish(round)
    assert 3 <= dials <= 12


def test_a_down_master_is_dialled_at_most_every_10_ms() -> None:
    engine = make_engine(1)
    dials = 0
    for ms in range(1000):
        now = T0 + ms * MS
        round = set_round(1)
        engine.start(round, now)
        if due(engine, now):
            dials += 1
            begin_dial(engine, 0, now)
            lose(engine, 0, "refused", "no", now)
        engine.finish(round)
    assert 90 <= dials <= 101


def test_a_master_whose_backoff_ends_during_a_round_is_redialled_and_sent_the_set() -> None:
    engine = ready_engine(3)
    lose(engine, 2, "closed", "reset", T0)
    connect(engine, 2, T0)
    # A second disconnect, with no command answered in between, starts a backoff of 10 ms.
    lose(engine, 2, "closed", "reset", T0)
    round = set_round(3)
    engine.start(round, T0)
    assert round.unready_mask == 0b100
    assert engine.next_ns() == T0 + 10 * MS
    assert due(engine, T0 + 9 * MS) == 0
    assert due(engine, T0 + 10 * MS) == 0b100
    receive(engine, 0, OK, T0)
    receive(engine, 1, NIL, T0)
    connect(engine, 2, T0 + 10 * MS)
    assert verbs(take(engine, 2)) == ["SET"]


def test_a_split_vote_ends_as_refused_when_the_last_master_fails_to_connect() -> None:
    engine = ready_engine(3)
    lose(engine, 2, "closed", "reset", T0)
    end_lingering(engine)
    round = set_round(3)
    engine.start(round, T0)
    receive(engine, 0, OK, T0)
    receive(engine, 1, NIL, T0)
    begin_dial(engine, 2, T0 + 10 * MS)
    assert not round.ended
    lose(engine, 2, "refused", "connection refused", T0 + 11 * MS)
    assert round.ended
    assert round.verdict() == NO
    assert round.outcomes()[2] == ("refused", "connection refused", None)


def test_a_late_send_restarts_the_reply_timer_only_of_masters_that_owed_no_reply() -> None:
    engine = ready_engine(3)
    earlier = set_round(3)
    engine.start(earlier, T0)
    engine.sent(T0)
    for i in (0, 1):
        receive(engine, i, OK, T0)
    engine.finish(earlier)
    engine.start(set_round(3), T0 + MS)
    engine.sent(T0 + 40 * MS)
    engine.tick(LIMIT + 10 * MS)
    assert [connection_of(engine, i).suspect for i in range(3)] == [False, False, True]


@pytest.mark.case("C38")
@pytest.mark.case("C40")
def test_a_suspect_master_is_sent_deletes_but_no_set() -> None:
    engine = ready_engine(3)
    old = make_suspect(engine, 2)
    round = set_round(3)
    engine.start(round, T0)
    assert sent(engine) == [["SET"], ["SET"], []]
    assert round.unready_mask == 0b100
    receive(engine, 0, OK, T0)
    receive(engine, 1, OK, T0)
    assert round.verdict() == YES  # the round does not wait for the suspect master
    engine.finish(round)
    assert round.reached() == 0b011
    engine.clean_up(old)  # the suspect master got this attempt's SET, so it needs the delete
    assert sent(engine) == [["release"], ["release"], ["release"]]
    release = release_round(3)
    engine.start(release, T0)
    assert sent(engine) == [["release"], ["release"], ["release"]]


def test_the_delete_of_an_attempt_is_sent_before_the_next_attempt() -> None:
    """Otherwise the previous attempt's keys would make the masters refuse the next one."""
    engine = ready_engine(3)
    last = set_round(3)
    engine.start(last, T0)
    engine.clean_up(last)
    engine.start(set_round(3), T0)
    assert sent(engine) == [["SET", "release", "SET"]] * 3


@pytest.mark.parametrize("kind", [EXTEND, OWNED, LOCKED])
def test_a_suspect_master_is_sent_no_extension_or_query(kind: int) -> None:
    engine = ready_engine(3)
    make_suspect(engine, 2)
    round = Round(kind, 3, [b"k"], [b"t"], 1000 if kind == EXTEND else -1)
    engine.start(round, T0)
    assert take(engine, 2) == b""
    receive(engine, 0, OURS, T0)
    receive(engine, 1, OURS, T0)
    assert round.verdict() == YES


@pytest.mark.parametrize(
    ("answers", "verdict"),
    [
        ((OK, OK), YES),
        ((NIL, NIL), NO),
        ((NIL, OK), NO),
        ((b"-OOM x\r\n", OK), UNDECIDED),
        ((b"-OOM x\r\n", b"-OOM x\r\n"), NO_QUORUM),
    ],
)
def test_a_suspect_is_waited_for_only_if_a_quorum_of_replies_needs_it(
    answers: tuple[bytes, bytes], verdict: int
) -> None:
    engine = ready_engine(3)
    make_suspect(engine, 2)
    round = set_round(3)
    engine.start(round, T0)
    for i, said in enumerate(answers):
        receive(engine, i, said, T0)
    assert round.verdict() == verdict


def test_a_master_stays_suspect_until_it_sends_a_complete_reply() -> None:
    engine = ready_engine(1)
    old, round = set_round(1), set_round(1)
    engine.start(old, T0 - 50 * MS)
    take(engine, 0)
    engine.tick(T0 - 1)
    assert not engine.topology.nodes[0].suspect
    engine.tick(T0)
    assert engine.topology.nodes[0].suspect
    engine.start(round, T0)
    receive(engine, 0, b"+O", T0 + MS)
    assert engine.topology.nodes[0].suspect
    assert take(engine, 0) == b""
    receive(engine, 0, b"K\r\n", T0 + 2 * MS)
    assert not engine.topology.nodes[0].suspect
    assert verbs(take(engine, 0)) == ["SET"]  # the waiting round's SET is now sent
    assert stats_of(engine)["masters"][0]["state"] == "ready"


def test_a_master_that_answers_slowly_but_steadily_is_not_suspect() -> None:
    engine = ready_engine(1)
    for _ in range(5):
        engine.start(set_round(1), T0)
    for j in range(1, 6):
        engine.tick(T0 + (j * 40 - 1) * MS)
        assert not engine.topology.nodes[0].suspect
        receive(engine, 0, OK, T0 + j * 40 * MS)
    engine.tick(T0 + 10**12)  # with no command in flight, silence is not suspicious
    assert not engine.topology.nodes[0].suspect


def test_idle_time_before_a_command_does_not_count_towards_becoming_suspect() -> None:
    engine = ready_engine(1)
    later = T0 + 10**10
    engine.start(set_round(1), later)
    engine.tick(later + 49 * MS)
    assert not engine.topology.nodes[0].suspect
    engine.tick(later + 50 * MS)
    assert engine.topology.nodes[0].suspect


@pytest.mark.case("C48")
def test_a_master_in_backoff_is_sent_the_set_only_when_the_backoff_ends() -> None:
    engine = ready_engine(3)
    first = set_round(3)
    engine.start(first, T0)
    receive(engine, 2, LOADING, T0)
    receive(engine, 0, OK, T0)
    receive(engine, 1, OK, T0)
    engine.finish(first)
    sent(engine)
    round = set_round(3)
    engine.start(round, T0 + MS)
    assert sent(engine) == [["SET"], ["SET"], []]
    assert round.unready_mask == 0b100  # master 2's backoff of 10 ms ends before the round does
    receive(engine, 0, OK, T0 + MS)
    receive(engine, 1, NIL, T0 + MS)
    assert not round.ended
    assert engine.next_ns() == T0 + 10 * MS
    engine.tick(T0 + 10 * MS)
    assert verbs(take(engine, 2)) == ["SET"]
    receive(engine, 2, OK, T0 + 11 * MS)
    assert round.verdict() == YES


def test_a_round_fails_at_once_if_its_only_masters_backoff_outlasts_the_timeout() -> None:
    engine = ready_engine(1, patience_ms=50)
    now = T0
    for _ in range(4):
        engine.start(set_round(1), now)
        receive(engine, 0, LOADING, now)
        now = engine.topology.nodes[0].health.retry_ns
    now = T0 + 70 * MS  # after backoffs of 10, 20 and 40 ms, one of 80 ms begins
    round = set_round(1)
    engine.start(round, now)
    assert round.ended
    assert round.outcomes() == [("LOADING", "LOADING is loading the dataset in memory", None)]
    assert round.votes() == (0, 0, 1)
    hopeful = set_round(1)
    engine.start(hopeful, now + 30 * MS)
    assert not hopeful.ended


@pytest.mark.case("C70")
@pytest.mark.parametrize("jitter", [0.0, 0.5, 0.99])
def test_jitter_shortens_the_reconnect_backoff_by_up_to_half(jitter: float) -> None:
    engine = make_engine(jitter=lambda: jitter)
    now = T0
    for full in (10, 20, 40, 80, 160, 320, 500, 500):
        begin_dial(engine, 0, now)
        lose(engine, 0, "refused", "no", now)
        pause = engine.topology.nodes[0].health.retry_ns - now
        assert pause == full * MS - int(full * MS * jitter / 2)
        now += pause


# -- reports about masters that did not reply -----------------------------------------------------


def test_a_timed_out_round_reports_why_each_master_did_not_reply() -> None:
    engine = make_engine(7)
    for i in (0, 1, 2, 5, 6):
        connect(engine, i)
    end_lingering(engine)
    make_suspect_of_two(engine)
    begin_dial(engine, 3, T0)
    begin_dial(engine, 4, T0)
    opened(engine, 4, T0)
    for _ in range(2):
        engine.start(set_round(7, b"load"), T0)
    round = set_round(7)
    engine.start(round, T0)
    receive(engine, 0, OK * 3, T0)
    receive(engine, 1, OK * 2, T0 + 30 * MS)  # master 1 answers only the two older rounds
    lose(engine, 5, "closed", "reset", T0 + MS)
    assert round.verdict() == UNDECIDED
    engine.tick(LIMIT)
    assert words(round) == [
        "granted",
        "timeout",
        "suspect",
        "connecting",
        "connecting",
        "closed",
        "timeout",  # master 6 is silent like master 2, but only since this round began
    ]
    assert round.verdict() == NO_QUORUM
    assert all(cause for word, cause, _ in round.outcomes() if word != "granted")


def make_suspect_of_two(engine: Engine) -> None:
    """Leave a command to master 2 unanswered for the 50 ms before T0, which marks it "suspect"."""
    round = Round(RELEASE, 7, [b"x"], [b"x"], -1, 0b100)
    engine.start(round, T0 - 50 * MS)
    engine.tick(T0)
    assert engine.topology.nodes[2].suspect


def test_a_timed_out_round_reports_the_last_error_of_a_master_in_backoff() -> None:
    engine = ready_engine(2)
    make_suspect(engine, 0)
    lose(engine, 1, "closed", "reset", T0)
    begin_dial(engine, 1, T0)
    lose(engine, 1, "refused", "no", T0)
    round = set_round(2)
    engine.start(round, T0)
    assert round.unready_mask == 0b11
    said = b"-OOM command not allowed when used memory > 'maxmemory'.\r\n"
    receive(engine, 0, said, LIMIT - 5 * MS)  # the reply to the SET from `make_suspect`
    engine.tick(LIMIT)
    assert round.outcomes() == [
        ("OOM", "OOM command not allowed when used memory > 'maxmemory'", None),
        ("refused", "no", None),
    ]


def test_a_master_that_was_never_dialled_is_reported_as_connecting() -> None:
    engine = make_engine(1)
    round = set_round(1)
    engine.start(round, T0)
    assert due(engine, T0) == 1
    engine.tick(T0 + 1000 * MS)  # the connect timeout
    assert words(round) == ["connecting"]
    assert round.votes() == (0, 0, 0)
    assert round.verdict() == NO_QUORUM


@pytest.mark.parametrize("third", ["comes", "fails", "is silent"])
def test_the_first_round_waits_up_to_50_ms_for_the_last_master_to_connect(third: str) -> None:
    """The wait lets the lock get its key on all masters, not only on a quorum."""
    engine = make_engine(3)
    round = set_round(3)
    engine.start(round, T0)
    for i, ms in enumerate((8, 10, 15)):
        begin_dial(engine, i, T0)
        if i < 2 or third == "comes":
            assert sent(engine) == [[]] * 3
            connect(engine, i, T0 + ms * MS)
    if third == "fails":
        lose(engine, 2, "refused", "connection refused", T0 + 15 * MS)
    elif third == "is silent":
        assert engine.next_ns() == T0 + 60 * MS
        engine.tick(T0 + 60 * MS)
    assert sent(engine) == [["SET"], ["SET"], ["SET"] if third == "comes" else []]


def test_rounds_wait_for_a_reconnecting_master_only_once_per_reconnect():
    engine = ready_engine(3)
    for now in T0, T0 + 1000 * MS:
        lose(engine, 2, "closed", "idle", now)
        begin_dial(engine, 2, now)
        attempt, extension = set_round(3), Round(EXTEND, 3, [b"held"], [b"t"], 9000)
        engine.start(attempt, now)
        engine.start(extension, now + 49 * MS)
        assert sent(engine) == [[]] * 3
        engine.tick(now := now + 50 * MS)
        engine.start(set_round(3), now)
        assert sent(engine) == [["SET", "extend", "SET"]] * 2 + [[]]
        for i in 0, 1:
            receive(engine, i, OK + OURS + OK, now)
        opened(engine, 2, now)
        for reply in b":7\r\n", b"-ERR no\r\n":
            receive(engine, 2, reply, now)
        engine.start(set_round(3), now)
        sent(engine)
        for i in range(3):
            receive(engine, i, OK, now)


@pytest.mark.parametrize("limit", ["give_up_by", "note_lock_deadline"])
def test_a_short_round_waits_for_a_connection_for_half_of_its_time(limit):
    engine, round = ready_engine(3), Round(EXTEND, 3, [b"held"], [b"t"], 9000)
    lose(engine, 2, "closed", "idle", T0)
    begin_dial(engine, 2, T0)
    getattr(round, limit)(T0 + 20 * MS)
    engine.start(round, T0)
    assert engine.next_ns() == T0 + 10 * MS
    engine.tick(T0 + 10 * MS)
    assert sent(engine) == [["extend"], ["extend"], []]


def test_a_connect_outlasts_timed_out_rounds_and_ends_at_its_own_timeout() -> None:
    engine = make_engine(1, patience_ms=50, connect_ms=1000)
    begin_dial(engine, 0, T0)
    for j in range(19):
        round = set_round(1)
        round.apply_wait(50 * MS)
        engine.start(round, T0 + j * 50 * MS)
        assert engine.next_ns() == T0 + (j + 1) * 50 * MS
        engine.tick(engine.next_ns())
        assert words(round) == ["connecting"]
    assert engine.next_ns() == T0 + 1000 * MS
    engine.tick(T0 + 1000 * MS)
    assert engine.topology.nodes[0].state == DOWN
    assert (
        engine.topology.nodes[0].stats()["cause"] == "timeout: the connect took longer than 1000 ms"
    )


# -- limits on commands in flight and on unsent data ----------------------------------------------


def test_no_set_is_sent_to_a_master_with_4096_commands_in_flight() -> None:
    engine = ready_engine(2)
    for _ in range(4096):
        engine.start(release_round(2, 0b01), T0)
    assert engine.topology.nodes[0].in_flight == 4096
    take(engine, 0)
    round = set_round(2)
    engine.start(round, T0)
    assert take(engine, 0) == b""
    assert verbs(take(engine, 1)) == ["SET"]
    receive(engine, 1, OK, T0)
    receive(engine, 0, MISSING, T0 + MS)  # this reply makes room for one more command
    assert verbs(take(engine, 0)) == ["SET"]
    assert engine.topology.nodes[0].in_flight == 4096


def test_a_master_with_too_many_commands_in_flight_is_reported_as_busy() -> None:
    engine = ready_engine(1)
    for _ in range(4097):
        engine.start(release_round(1), T0)
    round = set_round(1)
    engine.start(round, T0)
    # Send one reply, because after 50 ms of silence the master would be reported as "suspect".
    receive(engine, 0, OURS, T0 + 49 * MS)
    assert engine.topology.nodes[0].in_flight == 4096
    engine.tick(LIMIT)
    assert round.outcomes() == [("busy", "too many commands are in flight", None)]


def test_deletes_may_exceed_the_in_flight_limit_and_twice_the_limit_disconnects() -> None:
    engine = ready_engine(1)
    tries = [set_round(1, b"%d" % j) for j in range(4096)]
    for round in tries:
        engine.start(round, T0)
    take(engine, 0)
    for round in tries:
        engine.clean_up(round)
    released = len(commands(take(engine, 0)))
    master = engine.topology.nodes[0]
    assert master.in_flight == 4096 + released
    assert released > 3000
    assert released + master.stats()["pending_deletes"] == 4096
    while master.in_flight <= 2 * 4096:
        engine.start(release_round(1), T0)
    engine.tick(T0)
    assert master.state == DOWN
    assert master.stats()["cause"] == "busy: too many commands are in flight"
    assert master.stats()["pending_deletes"] >= 4096  # the deletes survive the disconnect
    connect(engine, 0, T0 + 10 * MS)
    keys = [w[3] for w in commands(take(engine, 0))]
    while engine.topology.nodes[0].in_flight:
        receive(engine, 0, MISSING * min(engine.topology.nodes[0].in_flight, 1000), T0 + 11 * MS)
        keys += [w[3] for w in commands(take(engine, 0))]
    assert set(keys) >= {b"%d" % j for j in range(4096)}
    assert not engine.has_deletes()


@pytest.mark.parametrize(("unsent", "asked"), [(1024 * 1024 - 1, True), (1024 * 1024, False)])
def test_no_set_is_sent_to_a_master_with_a_mebibyte_of_unsent_data(
    unsent: int, asked: bool
) -> None:
    engine = ready_engine(1)
    connection_of(engine, 0).unsent = unsent
    round = set_round(1)
    engine.start(round, T0)
    assert (engine.topology.nodes[0].in_flight == 1) == asked
    engine.start(release_round(1), T0)  # deletes are exempt from this limit
    assert verbs(take(engine, 0))[-1] == "release"
    engine.tick(T0)
    assert engine.topology.nodes[0].state == READY


def test_over_two_mebibytes_of_unsent_data_close_the_connection() -> None:
    engine = ready_engine(1)
    round = set_round(1)
    engine.start(round, T0)
    engine.clean_up(round)
    connection_of(engine, 0).unsent = 2 * 1024 * 1024
    engine.tick(T0)
    assert engine.topology.nodes[0].state == READY
    connection_of(engine, 0).unsent += 1
    engine.tick(T0)
    assert engine.topology.nodes[0].state == DOWN
    assert engine.topology.nodes[0].stats()["pending_deletes"] == 1
    assert engine.has_deletes()


# -- batches --------------------------------------------------------------------------------------


def test_a_batch_is_sent_in_chunks_as_replies_arrive() -> None:
    engine = ready_engine(1)
    round = many(ACQUIRE, 1, 3000, 1000)
    engine.start(round, T0)
    out = commands(take(engine, 0))
    assert len(out) == 1024  # only four chunks of 256 SETs are sent before any reply
    assert engine.refill(round, T0) == 1
    receive(engine, 0, OK * 255, T0)
    assert engine.refill(round, T0) == 1
    assert take(engine, 0) == b""
    receive(engine, 0, OK, T0)
    assert engine.refill(round, T0) == 1
    more = commands(take(engine, 0))
    assert len(more) == 256
    out += more
    answered = 256
    while not round.ended:
        receive(engine, 0, OK * (len(out) - answered), T0)
        answered = len(out)
        engine.refill(round, T0)
        more = commands(take(engine, 0))
        assert len(more) <= 1024
        out += more
    assert [w[1] for w in out] == [b"k%d" % j for j in range(3000)]
    assert round.verdicts() == bytes([YES]) * 3000
    assert engine.refill(round, T0) == 0
    assert engine.topology.nodes[0].in_flight == 0


def test_a_batch_of_long_names_is_sent_in_chunks_of_bounded_byte_size() -> None:
    engine = ready_engine(1)
    names = [b"%05d" % j + b"n" * 65_000 for j in range(40)]
    round = Round(ACQUIRE, 1, names, [b"t"] * 40, 1000)
    engine.start(round, T0)
    answered = 0
    seen = []
    while not round.ended:
        data = take(engine, 0)
        assert 0 < len(data) < 800_000
        found = commands(data)
        assert len(found) < 13
        seen += [w[1] for w in found]
        receive(engine, 0, OK * (len(seen) - answered), T0)
        answered = len(seen)
        engine.refill(round, T0)
    assert seen == names


def test_a_silent_master_does_not_delay_a_batch_on_the_other_masters() -> None:
    engine = ready_engine(3)
    round = many(ACQUIRE, 3, 2000, 1000)
    engine.start(round, T0)
    fast = slow = 0
    for _ in range(10):
        for i in (0, 1):
            count = len(commands(take(engine, i)))
            receive(engine, i, OK * count, T0)
            fast += count
        engine.refill(round, T0)
    slow = len(commands(take(engine, 2)))
    assert fast == 4000
    assert slow == 1024
    assert round.ended
    assert round.verdicts() == bytes([YES]) * 2000


def test_each_complete_reply_restarts_the_timeout_of_a_batch() -> None:
    engine = ready_engine(1)
    round = many(ACQUIRE, 1, 3, 1000)
    engine.start(round, T0)
    assert round.next_check_at == LIMIT
    receive(engine, 0, OK, T0 + 40 * MS)
    assert round.next_check_at == T0 + 90 * MS
    receive(engine, 0, b"+O", T0 + 80 * MS)  # a partial reply does not restart the timeout
    assert round.next_check_at == T0 + 90 * MS
    single = set_round(1)
    engine.start(single, T0 + 80 * MS)
    receive(engine, 0, b"K\r\n" + OK, T0 + 85 * MS)
    assert round.ended
    assert single.next_check_at == T0 + 130 * MS


def test_a_reply_does_not_extend_the_timeout_of_a_single_lock_round() -> None:
    engine = ready_engine(3)
    round = set_round(3)
    engine.start(round, T0)
    receive(engine, 0, OK, T0 + 40 * MS)
    assert round.next_check_at == LIMIT


@pytest.mark.parametrize("again", [False, True], ids=["stays away", "comes again"])
def test_a_disconnect_during_a_batch_fails_only_that_masters_unanswered_votes(again: bool) -> None:
    """Master 0 answers 300 of 600 SETs, and then disconnects. No vote may be counted twice."""
    engine = ready_engine(3)
    k = 600
    round = many(ACQUIRE, 3, k, 1000)
    engine.start(round, T0)
    assert sent(engine) == [["SET"] * k] * 3
    receive(engine, 0, OK * 300, T0)
    lose(engine, 0, "closed", "reset", T0)
    assert [round.votes(j) for j in (0, 299, 300, 599)] == [(1, 0, 0)] * 2 + [(0, 0, 1)] * 2
    if again:
        connect(engine, 0, T0 + MS)
        assert engine.refill(round, T0 + MS) == 0
        assert take(engine, 0) == b""  # a SET is never sent twice
    receive(engine, 1, OK * 450 + NIL * 150, T0 + MS)
    assert [round.verdict(j) for j in (0, 299, 300, 599)] == [YES, YES, UNDECIDED, UNDECIDED]
    receive(engine, 2, (OK + NIL) * 300, T0 + MS)
    assert round.ended
    for j in range(k):
        yes = (j < 300) + (j < 450) + (j % 2 == 0)
        failed = j >= 300
        assert round.votes(j) == (yes, 3 - yes - failed, failed)
        assert round.verdict(j) == (YES if yes >= 2 else NO)
    assert words(round)[0] == "closed"
    assert round.reached(599) == 0b111
    engine.finish(round)
    engine.clean_up(round, [j for j in range(k) if round.verdict(j) != YES])
    engine.do_deferred()
    lost = sum(round.verdict(j) != YES for j in range(k))
    if not again:
        assert engine.topology.nodes[0].stats()["pending_deletes"] == lost
        connect(engine, 0, T0 + MS)
    assert [len(commands(take(engine, i))) for i in range(3)] == [lost] * 3


def test_the_unsent_rest_of_a_batch_is_not_sent_to_a_master_that_reconnects() -> None:
    engine = ready_engine(3)
    round = many(ACQUIRE, 3, 2000, 1000)
    engine.start(round, T0)
    assert [len(commands(take(engine, i))) for i in range(3)] == [1024] * 3
    receive(engine, 0, OK * 100, T0)
    lose(engine, 0, "closed", "reset", T0)
    connect(engine, 0, T0)
    engine.refill(round, T0)
    assert take(engine, 0) == b""
    assert [round.votes(j) for j in (99, 100, 1023, 1024, 1999)] == [(1, 0, 0)] + [(0, 0, 1)] * 4
    assert round.reached(1023) == 0b111
    assert round.reached(1024) == 0
    answered = [1024, 1024]
    receive(engine, 1, OK * 1024, T0)
    receive(engine, 2, OK * 1024, T0)
    while not round.ended:
        engine.refill(round, T0)
        for i in (1, 2):
            count = len(commands(take(engine, i)))
            answered[i - 1] += count
            receive(engine, i, OK * count, T0)
    assert answered == [2000, 2000]
    assert round.reached(1024) == 0b110
    assert round.verdicts() == bytes([YES]) * 2000


def test_an_error_half_way_through_a_batch_ends_it_for_that_master() -> None:
    engine = ready_engine(1)
    round = many(ACQUIRE, 1, 2000, 1000)
    engine.start(round, T0)
    assert len(commands(take(engine, 0))) == 1024
    receive(engine, 0, OK * 500 + b"-OOM full\r\n" * 524, T0)
    engine.refill(round, T0)
    assert take(engine, 0) == b""
    assert round.ended
    assert round.verdicts() == bytes([YES] * 500 + [NO_QUORUM] * 1500)
    assert words(round) == ["OOM"]


def test_a_disconnect_during_a_batch_release_resends_the_unconfirmed_deletes() -> None:
    engine = ready_engine(1)
    round = many(RELEASE, 1, 2000)
    engine.start(round, T0)
    assert len(commands(take(engine, 0))) == 1024
    receive(engine, 0, OURS * 100, T0)
    lose(engine, 0, "closed", "reset", T0)
    assert round.ended
    assert round.verdicts() == bytes([YES] * 100 + [NO_QUORUM] * 1900)
    assert engine.topology.nodes[0].stats()["pending_deletes"] == 1900
    engine.finish(round)
    connect(engine, 0, T0 + 10 * MS)
    names = pay_all(engine, 0, T0 + 10 * MS)
    assert sorted(names) == sorted(b"k%d" % j for j in range(100, 2000))
    assert round.verdicts() == bytes([YES] * 100 + [NO_QUORUM] * 1900)
    assert [round.votes(j) for j in range(2000)] == [(1, 0, 0)] * 100 + [(0, 0, 1)] * 1900


def pay_all(engine: Engine, i: int, now: int) -> list[bytes]:
    """Confirm master `i`'s releases until none is queued or in flight. Return their keys."""
    names: list[bytes] = []
    while True:
        found = commands(take(engine, i))
        names += [w[3] for w in found]
        if not engine.topology.nodes[i].in_flight:
            return names
        assert found
        receive(engine, i, OURS * len(found), now)


def test_a_batch_release_still_reaches_the_slowest_master_after_the_quorum() -> None:
    engine = ready_engine(3)
    k = 3000
    round = many(RELEASE, 3, k)
    engine.start(round, T0)
    names = {2: [w[3] for w in commands(take(engine, 2))]}
    assert len(names[2]) == 1024
    while not round.ended:
        for i in (0, 1):
            receive(engine, i, OURS * len(commands(take(engine, i))), T0)
        engine.refill(round, T0)
    assert round.verdicts() == bytes([YES]) * k
    engine.finish(round)
    names[2] += [w[3] for w in commands(take(engine, 2))]
    receive(engine, 2, OURS * len(names[2]), T0)
    names[2] += pay_all(engine, 2, T0)
    assert sorted(names[2]) == sorted(round.keys)
    assert not engine.has_deletes()


def test_a_batch_release_reaches_a_master_that_was_at_its_in_flight_limit() -> None:
    engine = ready_engine(3)
    for _ in range(4096):
        engine.start(release_round(3, 0b100), T0)
    take(engine, 2)
    round = many(RELEASE, 3, 2)
    engine.start(round, T0)
    for i in (0, 1):
        receive(engine, i, OURS * 2, T0)
    assert round.ended
    engine.finish(round)
    receive(engine, 2, OURS * 4096, T0)
    assert sorted(w[3] for w in commands(take(engine, 2))) == [b"k0", b"k1"]


@pytest.mark.parametrize("sent_already", [0, 1024])
def test_the_unsent_rest_of_a_finished_batch_release_is_sent_after_a_reconnect(
    sent_already: int,
) -> None:
    """Masters 0 and 1 confirm all 1500 releases before master 2 has been sent them all."""
    engine = ready_engine(3)
    if not sent_already:
        for _ in range(4096):  # reach the in-flight limit, so master 2 gets none of the batch
            engine.start(release_round(3, 0b100), T0)
        take(engine, 2)
    round = many(RELEASE, 3, 1500)
    engine.start(round, T0)
    assert len(commands(take(engine, 2))) == sent_already
    while not round.ended:
        for i in (0, 1):
            receive(engine, i, OURS * len(commands(take(engine, i))), T0)
        engine.refill(round, T0)
    receive(engine, 2, OURS * (sent_already or 4096), T0)  # answer all its commands in flight
    lose(engine, 2, "closed", "connection closed by the server", T0)
    engine.finish(round)
    connect(engine, 2, T0 + 10 * MS)
    assert sorted(pay_all(engine, 2, T0 + 10 * MS)) == sorted(round.keys[sent_already:])


def test_a_busy_reply_in_a_batch_release_resends_only_that_delete() -> None:
    """Master 0 replies BUSY to the first of two releases, and confirms the second."""
    engine = ready_engine(3)
    round = many(RELEASE, 3, 2)
    engine.start(round, T0)
    assert sent(engine)[0] == ["release"] * 2
    receive(engine, 0, b"-BUSY script\r\n" + OURS, T0)
    assert [round.votes(j) for j in (0, 1)] == [(0, 0, 0), (1, 0, 0)]
    engine.tick(T0 + 10 * MS)
    engine.refill(round, T0 + 10 * MS)
    again = commands(take(engine, 0))
    receive(engine, 0, OURS * len(again), T0 + 11 * MS)
    assert [round.votes(j) for j in (0, 1)] == [(1, 0, 0), (1, 0, 0)]
    assert round.verdicts() == bytes([UNDECIDED] * 2)  # one master of three is not a quorum
    assert [w[3] for w in again] == [b"k0"]


def test_a_master_that_connects_during_a_large_release_votes_once_per_lock() -> None:
    engine = make_engine(3)
    for i in (1, 2):
        connect(engine, i)
    k = 10_000
    round = many(RELEASE, 3, k)
    begin_dial(engine, 0, T0)
    engine.start(round, T0)
    connect(engine, 0, T0)  # master 0 is sent its pending deletes, up to the in-flight limit
    seen = 0
    for _ in range(100):
        engine.refill(round, T0)
        found = len(commands(take(engine, 0)))
        seen += found
        if not engine.topology.nodes[0].in_flight:
            break
        receive(engine, 0, OURS * found, T0)
    assert seen == k
    assert not round.ended
    assert {round.votes(j) for j in range(k)} == {(1, 0, 0)}


# -- deletes after failed attempts and releases ---------------------------------------------------


def test_a_delete_goes_to_exactly_the_masters_that_were_sent_the_set() -> None:
    engine = make_engine(5)
    for i in (0, 1, 2):
        connect(engine, i)
    end_lingering(engine)
    begin_dial(engine, 3, T0)
    round = set_round(5)
    engine.start(round, T0)
    receive(engine, 0, OK, T0)
    receive(engine, 1, NIL, T0)  # a master that refused the SET also gets the delete
    lose(engine, 2, "closed", "reset", T0)  # a master that never replied gets the delete too
    sent(engine)
    assert round.reached() == 0b00111
    engine.clean_up(round)
    assert sent(engine) == [["release"], ["release"], [], [], []]
    assert [master.stats()["pending_deletes"] for master in engine.topology.nodes] == [
        0,
        0,
        1,
        0,
        0,
    ]
    assert engine.has_deletes()
    connect(engine, 3, T0)
    connect(engine, 4, T0)
    assert sent(engine) == [[]] * 5  # masters that connect later get neither SET nor delete
    connect(engine, 2, T0 + 10 * MS)
    assert sent(engine) == [[], [], ["release"], [], []]
    for i, said in enumerate((OURS, MISSING, OURS)):
        receive(engine, i, said, T0 + 10 * MS)
    assert not engine.has_deletes()


def test_an_attempt_abandoned_before_any_master_connects_is_never_sent() -> None:
    engine = make_engine(3)
    round = set_round(3)
    engine.start(round, T0)
    engine.clean_up(round)  # as when the caller is interrupted
    for i in range(3):
        connect(engine, i, T0)
    assert sent(engine) == [[], [], []]


def test_cleaning_up_part_of_a_batch_deletes_only_the_given_locks() -> None:
    engine = ready_engine(3)
    round = many(ACQUIRE, 3, 4, 1000)
    engine.start(round, T0)
    for i in range(3):
        take(engine, i)
        receive(engine, i, OK + NIL + OK + NIL, T0)
    engine.clean_up(round, [1, 3])
    for i in range(3):
        found = commands(take(engine, i))
        assert [w[3:5] for w in found] == [[b"k1", b"t1"], [b"k3", b"t3"]]
    engine.clean_up(round, [])
    assert sent(engine) == [[], [], []]


def test_replies_to_cleanup_deletes_leave_masters_ready_and_nothing_pending() -> None:
    engine = ready_engine(3)
    round = set_round(3)
    engine.start(round, T0)
    engine.clean_up(round)
    engine.do_deferred()
    for i, answer in enumerate((OURS, MISSING, b"-NOPERM no\r\n")):
        receive(engine, i, OK + answer, T0)
    assert [master.in_flight for master in engine.topology.nodes] == [0, 0, 0]
    assert [master.state for master in engine.topology.nodes] == [READY] * 3
    assert not engine.has_deletes()


def test_the_delete_of_a_timed_out_set_follows_it_on_the_same_connection() -> None:
    """This order ensures that the key is deleted even if the server runs the SET late."""
    engine = ready_engine(1)
    round = set_round(1, b"k", b"mine")
    engine.start(round, T0)
    engine.tick(LIMIT)
    assert engine.topology.nodes[0].suspect
    engine.clean_up(round)
    found = commands(take(engine, 0))
    assert [w[0][:4] for w in found] == [b"SET", b"EVAL"]
    assert found[0][2] == found[1][4] == b"mine"


@pytest.mark.case("C49")
def test_an_undecided_release_waits_for_a_master_to_reconnect() -> None:
    engine = ready_engine(3)
    engine.start(set_round(3), T0)
    for i in range(3):
        receive(engine, i, OK, T0)
    lose(engine, 2, "closed", "reset", T0)
    sent(engine)
    round = release_round(3)
    engine.start(round, T0)
    assert sent(engine) == [["release"], ["release"], []]
    receive(engine, 0, OURS, T0)
    receive(engine, 1, FOREIGN, T0)
    assert not round.ended
    connect(engine, 2, T0 + MS)
    assert sent(engine)[2] == ["release"]
    receive(engine, 2, OURS, T0 + 2 * MS)
    assert round.verdict() == YES
    assert round.votes() == (2, 1, 0)
    assert not engine.has_deletes()


def test_a_release_is_sent_to_a_down_master_when_it_reconnects() -> None:
    engine = ready_engine(3)
    now = T0
    for _ in range(8):
        lose(engine, 2, "refused", "no", now)
        begin_dial(engine, 2, now)
    lose(engine, 2, "refused", "no", now)
    round = release_round(3)
    engine.start(round, now)
    assert round.votes() == (0, 0, 1)
    receive(engine, 0, OURS, now)
    receive(engine, 1, OURS, now)
    assert round.verdict() == YES
    sent(engine)
    assert engine.topology.nodes[2].stats()["pending_deletes"] == 1
    now = engine.topology.nodes[2].health.retry_ns
    connect(engine, 2, now)
    assert sent(engine) == [[], [], ["release"]]
    receive(engine, 2, OURS, now)
    assert round.votes() == (2, 0, 1)  # master 2's late reply does not change the votes


# -- timers and counters --------------------------------------------------------------------------


def test_next_ns_returns_the_time_of_the_earliest_timeout_or_needed_redial() -> None:
    never = 2**63 - 1
    engine = make_engine(2)
    assert engine.next_ns() == never  # an idle engine has no timer
    assert due(engine, T0) == 0b11
    begin_dial(engine, 0, T0)
    assert engine.next_ns() == T0 + 1000 * MS
    opened(engine, 0, T0)
    assert engine.next_ns() == T0 + 1000 * MS
    receive(engine, 0, b":1\r\n", T0)
    receive(engine, 0, NO_INFO, T0)
    assert engine.next_ns() == never
    assert due(engine, T0) == 0b10
    begin_dial(engine, 1, T0)
    lose(engine, 1, "refused", "no", T0)
    assert engine.next_ns() == never
    round = set_round(2)
    engine.start(round, T0)
    assert engine.next_ns() == T0 + 10 * MS  # the round needs master 1, whose backoff ends then
    engine.finish(round)
    assert engine.next_ns() == LIMIT  # the SET to master 0 becomes overdue then
    receive(engine, 0, OK, T0)
    assert engine.next_ns() == never


def test_topology_is_connecting_until_ready_and_unsettled_while_a_reply_is_pending() -> None:
    engine = make_engine(1)
    assert not engine.topology.connecting
    begin_dial(engine, 0, T0)
    assert engine.topology.connecting
    opened(engine, 0, T0)
    assert engine.topology.connecting
    take(engine, 0)
    receive(engine, 0, b":1\r\n", T0)
    assert engine.topology.connecting
    take(engine, 0)
    receive(engine, 0, NO_INFO, T0)
    assert not engine.topology.connecting
    assert not engine.topology.unsettled
    round = set_round(1)
    engine.start(round, T0)
    assert engine.topology.unsettled
    take(engine, 0)
    receive(engine, 0, OK, T0)
    assert not engine.topology.unsettled
    assert not engine.has_deletes()


def test_latency_histogram_buckets_are_cumulative_and_include_their_upper_bound() -> None:
    engine = make_engine(1)
    for ns in (0, 62_500, 62_501, 125_000, 65_536 * MS, 65_536 * MS + 1):
        engine.counters.time(0, ns)
    assert engine.counters.times()["acquire_ms"] == {
        "count": 6,
        "sum": 131_072.250002,
        "buckets": {0.0625: 2, 0.125: 4, 65_536: 5, 1e13: 6},
    }


@pytest.mark.skipif(sys.version_info >= (3, 12), reason="there, finalizers run between bytecodes")
def test_if_a_finalizer_starts_a_round_during_another_start_both_are_sent() -> None:
    """Before CPython 3.12, allocating a container may start the GC, which runs finalizers."""
    within: list[bool] = []

    class Dropped:
        def __init__(self) -> None:
            self.cycle = self

        def __del__(self) -> None:
            within.append(beginning)
            engine.start(other, T0)

    before = gc.get_threshold()
    for more in range(4):
        engine = make_engine(3)
        for i in (1, 2):
            connect(engine, i)
            take(engine, i)
        round, other = (Round(RELEASE, 3, [key], [b"t"]) for key in (b"this", b"other"))
        beginning = False
        gc.collect()
        gc.disable()
        # Exhaust the free list of tuples, because reused tuples start no garbage collection.
        kept = [(more, i, i) for i in range(2100)]
        Dropped()
        counts = gc.get_count()
        gc.set_threshold(counts[0] + more)
        gc.enable()
        try:
            beginning = True
            engine.start(round, T0)
            beginning = False
        finally:
            gc.disable()
            gc.set_threshold(*before)
            gc.collect()
            gc.enable()
            del kept
        for i in (1, 2):
            assert sorted(words[3] for words in commands(take(engine, i))) == [b"other", b"this"]
    assert any(within)


# -- state that survives a reconnect --------------------------------------------------------------


def _greet(engine: Engine, i: int, now: int, run_id: bytes = b"") -> None:
    """Connect master `i` and answer its handshake. Without a `run_id`, INFO is refused."""
    begin_dial(engine, i, now)
    opened(engine, i, now)
    take(engine, i)
    receive(engine, i, b":%d\r\n" % (5 + i), now)
    take(engine, i)
    text = b"run_id:%s\r\n" % run_id
    receive(engine, i, b"$%d\r\n%s\r\n" % (len(text), text) if run_id else NO_INFO, now)


def test_pending_deletes_for_a_down_master_are_dropped_when_their_keys_expire() -> None:
    engine = ready_engine(1)
    round = set_round(1, ttl_ms=1000)
    engine.start(round, T0)
    take(engine, 0)
    lose(engine, 0, "closed", "x", T0)
    engine.finish(round)
    engine.clean_up(round)
    for minute in range(3):
        now = T0 + minute * 60_000 * MS
        engine.tick(now)
        lose(engine, 0, "refused", "x", now)
    assert not engine.has_deletes()


@pytest.mark.parametrize("how", ["begun", "refused", "abandoned"])
def test_a_release_by_token_is_still_sent_after_a_30_second_outage(how: str) -> None:
    engine = make_engine(1)
    lose(engine, 0, "refused", "x", T0)
    round = Round(RELEASE, 1, [b"k"], [b"t"])
    if how == "begun":
        engine.start(round, T0)
        engine.finish(round)
    elif how == "refused":
        engine.fail_unsent(round, "no descriptor", T0)
    else:
        engine.abandon(round)
    engine.tick(T0 + MS)
    now = T0 + 30_000 * MS
    engine.tick(now)
    _greet(engine, 0, now)
    assert verbs(take(engine, 0)) == ["release"]


def test_one_server_under_two_names_has_one_vote_in_a_round() -> None:
    """The server votes as master 0, disconnects, and reconnects as master 1 in the same round."""
    engine = make_engine(3)
    _greet(engine, 0, T0, b"S")
    _greet(engine, 1, T0, b"S")
    lose(engine, 2, "refused", "x", T0)
    # Address the extension to all three masters, as `adopt` does: a client that takes over a lock
    # by its token does not know which masters have granted it.
    round = Round(EXTEND, 3, [b"k"], [b"t"], 10_000)
    engine.start(round, T0 + MS)
    take(engine, 0)
    receive(engine, 0, OURS, T0 + 2 * MS)
    lose(engine, 0, "closed", "x", T0 + 3 * MS)
    _greet(engine, 1, T0 + 13 * MS, b"S")
    assert take(engine, 1) == b""
    assert round.votes()[0] == 1


def test_a_master_out_of_memory_is_reported_once() -> None:
    world = World(3)
    world.masters[2].answers = {"SET": b"-OOM x\r\n"}
    for _ in range(50):
        world.release(world.acquire())
        world.sleep(25 * MS)
    assert len(world.engine.events) == 1


def test_new_releases_on_top_of_many_pending_deletes_do_not_close_the_connection() -> None:
    engine = ready_engine(1)
    lose(engine, 0, "closed", "x", T0)
    round = many(RELEASE, 1, 10_000)
    round.lasts_ms = 60_000
    engine.start(round, T0)
    engine.finish(round)
    engine.tick(T0)
    now = T0 + 100 * MS
    _greet(engine, 0, now)
    take(engine, 0)
    for j in range(300):
        engine.start(Round(RELEASE, 1, [b"q%d" % j], [b"t"]), now)
    engine.tick(now + MS)
    assert engine.topology.nodes[0].state == READY
