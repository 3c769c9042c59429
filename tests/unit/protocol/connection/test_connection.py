"""One connection, without sockets: its states, handshake, reply parsing and NOSCRIPT handling."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.world import (
    ACQUIRE,
    DOWN,
    EXTEND,
    FOREIGN,
    GREETING,
    INFO,
    LOCKED,
    MISSING,
    MS,
    NIL,
    NO,
    NO_INFO,
    OK,
    OURS,
    OWNED,
    QUICK,
    READY,
    RELEASE,
    T0,
    TOKEN,
    YES,
    begin_dial,
    cause,
    commands,
    connect,
    connection_of,
    due,
    forms,
    greet,
    info,
    lose,
    make_engine,
    many,
    one_round,
    opened,
    outcome,
    ready_engine,
    receive,
    resp,
    set_round,
    stats_of,
    take,
    told,
    verbs,
)

from redlock_fast._protocol import scripts
from redlock_fast._protocol.connection.connection import FOLLOWS
from redlock_fast._protocol.connection.handshake import STEPS
from redlock_fast._protocol.engine.engine import Engine
from redlock_fast._protocol.round.round import Round

PASSWORD = "S3cr3t!"
CLIENT_ID = resp("CLIENT", "ID")
NOSCRIPT = b"-NOSCRIPT No matching script. Please use EVAL.\r\n"


# -- handshake ------------------------------------------------------------------------------------


def test_the_default_handshake_sends_client_id_and_then_info() -> None:
    engine = greet()
    assert take(engine, 0) == CLIENT_ID
    receive(engine, 0, b":42\r\n", T0)
    assert engine.topology.nodes[0].state == GREETING
    assert take(engine, 0) == INFO
    receive(engine, 0, NO_INFO, T0)
    assert engine.topology.nodes[0].state == READY
    assert connection_of(engine, 0).handshake.client_id == 42
    assert engine.topology.nodes[0].in_flight == 0
    assert take(engine, 0) == b""


@pytest.mark.case("C53")
def test_no_other_command_is_sent_before_the_reply_to_auth() -> None:
    engine = greet(password=PASSWORD, db=3, client_name="me")
    round = set_round(1)
    engine.start(round, T0)
    assert take(engine, 0) == resp("AUTH", PASSWORD)
    engine.tick(T0 + 10 * MS)
    engine.start(Round(RELEASE, 1, [b"k"], [b"t"]), T0 + 20 * MS)
    engine.clean_up(round)
    assert take(engine, 0) == b""
    receive(engine, 0, OK, T0 + 30 * MS)
    assert take(engine, 0) == (
        resp("SELECT", 3) + resp("CLIENT", "SETNAME", "me") + resp("CLIENT", "ID")
    )
    receive(engine, 0, OK + OK, T0 + 31 * MS)
    assert engine.topology.nodes[0].state == GREETING
    assert take(engine, 0) == b""
    receive(engine, 0, b":5\r\n", T0 + 32 * MS)
    assert take(engine, 0) == INFO
    receive(engine, 0, NO_INFO, T0 + 33 * MS)
    assert engine.topology.nodes[0].state == READY
    assert "release" in verbs(take(engine, 0))


@pytest.mark.case("C91")
@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"password": "p"}, ["AUTH", "p"]),
        ({"username": "u", "password": "p"}, ["AUTH", "u", "p"]),
        ({"username": "u"}, ["AUTH", "u", ""]),
        ({"username": "ü", "password": "p@ss:w/rd#?%25$ é"}, ["AUTH", "ü", "p@ss:w/rd#?%25$ é"]),
        ({"password": "a\r\nFLUSHALL\r\n"}, ["AUTH", "a\r\nFLUSHALL\r\n"]),
    ],
)
def test_auth_is_sent_with_the_configured_username_and_password(
    options: dict[str, Any], words: list[str]
) -> None:
    assert take(greet(**options), 0) == resp(*words)


@pytest.mark.parametrize(
    ("options", "after"),
    [
        ({"db": 0}, []),
        ({"db": 1}, [["SELECT", 1]]),
        ({"db": 15, "client_name": "x"}, [["SELECT", 15], ["CLIENT", "SETNAME", "x"]]),
        ({"client_name": "x"}, [["CLIENT", "SETNAME", "x"]]),
    ],
)
def test_select_and_setname_are_sent_only_if_a_db_or_client_name_is_set(
    options: dict[str, Any], after: list[list[Any]]
) -> None:
    expected = b"".join(resp(*words) for words in after) + CLIENT_ID
    assert take(greet(**options), 0) == expected


SETTINGS: dict[str, Any] = {"username": "user", "password": PASSWORD, "db": 3, "client_name": "me"}
NAMES_OF_STEPS = ["AUTH", "SELECT", "SETNAME", "ID"]


def refuse(step: str, reply: bytes) -> tuple[Engine, Round]:
    """Reply OK to the handshake commands before `step`, and with `reply` to that step."""
    engine = greet(**SETTINGS)
    round = set_round(1)
    engine.start(round, T0)
    for before in NAMES_OF_STEPS[: NAMES_OF_STEPS.index(step)]:
        receive(engine, 0, OK, T0)
        assert engine.topology.nodes[0].state == GREETING, before
    take(engine, 0)
    receive(engine, 0, reply, T0 + MS)
    return engine, round


@pytest.mark.parametrize("cut", ["whole", "bytes"])
@pytest.mark.parametrize(
    ("step", "reply", "word"),
    [
        ("AUTH", b"-WRONGPASS invalid username-password pair or user is disabled.", "CONFIG"),
        ("AUTH", b"-ERR invalid password", "CONFIG"),
        ("AUTH", b"-ERR Client sent AUTH, but no password is set", "CONFIG"),
        ("AUTH", b"-ERR wrong number of arguments for 'auth' command", "CONFIG"),
        ("AUTH", b"-NOPERM not you", "CONFIG"),
        ("AUTH", b"-DENIED Redis is running in protected mode because ...", "CONFIG"),
        ("AUTH", b"-ERR max number of clients reached", "MAXCLIENTS"),
        ("AUTH", b"-LOADING Redis is loading the dataset in memory", "LOADING"),
        ("AUTH", b"-BUSY Redis is busy running a script.", "BUSY"),
        ("AUTH", b"+QUEUED", "PROTO"),
        ("AUTH", b":1", "PROTO"),
        ("AUTH", b"$-1", "PROTO"),
        ("AUTH", b"$2\r\nOK", "PROTO"),
        ("SELECT", b"-ERR DB index is out of range", "CONFIG"),
        ("SELECT", b"-NOPERM User user has no permissions to run the 'select' command", "CONFIG"),
        ("SELECT", b"-NOAUTH Authentication required.", "CONFIG"),
        ("SELECT", b"-LOADING Redis is loading the dataset in memory", "LOADING"),
        ("SELECT", b"-BUSY Redis is busy running a script.", "BUSY"),
        ("SELECT", b":1", "PROTO"),
        ("SETNAME", b"-NOAUTH Authentication required.", "CONFIG"),
        ("SETNAME", b"-LOADING Redis is loading the dataset in memory", "LOADING"),
        ("SETNAME", b"$-1", "PROTO"),
        ("ID", b"-NOAUTH Authentication required.", "CONFIG"),
        ("ID", b"-LOADING Redis is loading the dataset in memory", "LOADING"),
        ("ID", b"-BUSY Redis is busy running a script.", "BUSY"),
        ("ID", b"+OK", "PROTO"),
        ("ID", b"$-1", "PROTO"),
        ("ID", b":x", "PROTO"),
    ],
)
def test_a_refused_handshake_step_marks_the_master_down_with_the_cause(
    step: str, reply: bytes, word: str, cut: str
) -> None:
    engine, round = refuse(step, b"")
    data = reply + b"\r\n"
    for part in [data] if cut == "whole" else [bytes([b]) for b in data]:
        receive(engine, 0, part, T0 + MS)
    master = engine.topology.nodes[0]
    assert master.state == DOWN
    assert take(engine, 0) == b""
    assert master.health.retry_ns == T0 + 11 * MS  # the failure at 1 ms, plus a 10 ms backoff
    # The round that was waiting for this connection ends, and reports the cause.
    assert round.ended
    assert outcome(round) == word
    assert master.stats()["cause"].startswith(word)
    if word != "PROTO":
        assert cause(round) == told(reply)
    assert [event[:3] for event in engine.events] == [("127.0.0.1:7001", word, cause(round))]
    assert PASSWORD not in repr((round.outcomes(), master.stats(), engine.events))


@pytest.mark.parametrize(
    ("step", "reply"),
    [
        ("SETNAME", b"-NOPERM no permissions to run the 'client|setname' command"),
        ("SETNAME", b"-ERR unknown command 'CLIENT'"),
        ("ID", b"-NOPERM no permissions to run the 'client|id' command"),
        ("ID", b"-ERR Unknown subcommand or wrong number of arguments for 'ID'"),
        ("ID", b"-ERR unknown command 'CLIENT'"),
        ("ID", b"-READONLY what"),
    ],
)
def test_a_refused_optional_handshake_step_is_ignored_without_a_log_entry(
    step: str, reply: bytes
) -> None:
    engine, _ = refuse(step, reply + b"\r\n")
    if step != "ID":
        receive(engine, 0, b":5\r\n", T0)
    assert take(engine, 0).endswith(INFO)
    receive(engine, 0, NO_INFO, T0)
    assert engine.topology.nodes[0].state == READY
    assert connection_of(engine, 0).handshake.client_id == (None if step == "ID" else 5)
    assert engine.events == []
    assert verbs(take(engine, 0)) == ["SET"]


@pytest.mark.case("C46")
@pytest.mark.case("C47")
@pytest.mark.parametrize(
    ("banner", "word"),
    [
        (b"-ERR max number of clients reached\r\n", "MAXCLIENTS"),
        (b"-DENIED Redis is running in protected mode because ...\r\n", "CONFIG"),
    ],
)
@pytest.mark.parametrize("options", [{}, {"password": PASSWORD}])
def test_a_max_clients_or_protected_mode_error_on_connect_marks_the_master_down(
    banner: bytes, word: str, options: dict[str, Any]
) -> None:
    engine = greet(**options)
    round = set_round(1)
    engine.start(round, T0)
    receive(engine, 0, banner, T0)
    assert engine.topology.nodes[0].state == DOWN
    assert outcome(round) == word
    assert cause(round) == told(banner)
    assert round.votes() == (0, 0, 1)
    assert not due(engine, T0)  # no reconnect before the backoff ends
    assert due(engine, T0 + 10 * MS)


@pytest.mark.case("C62")
@pytest.mark.parametrize("when", ["greeting", "set"])
@pytest.mark.parametrize(
    ("data", "hint"),
    [
        (b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n", "HTTP"),
        (b"<html>\r\n", "HTTP"),
        (b"\x15\x03\x01\x00\x02\x02\n", "TLS"),
        (b"SSH-2.0-OpenSSH_9.2\r\n", "not a Redis reply"),
        (b"220 smtp.example ESMTP\r\n", "not a Redis reply"),
        (b"\r\n", "not a Redis reply"),
        (b"\n", "not a Redis reply"),
        (b"\0\0\0\0\n", "not a Redis reply"),
        (b"\xff\xfe\n", "not a Redis reply"),
    ],
)
def test_a_reply_in_another_protocol_closes_the_connection_with_a_hint(
    data: bytes, hint: str, when: str
) -> None:
    engine = greet() if when == "greeting" else ready_engine()
    round = set_round(1)
    engine.start(round, T0)
    receive(engine, 0, data, T0)
    assert engine.topology.nodes[0].state == DOWN
    assert outcome(round) == "PROTO"
    assert hint in cause(round)
    assert cause(round).isprintable()
    assert round.votes() == (0, 0, 1)


@pytest.mark.case("C63")
def test_a_tls_alert_on_a_plain_connection_is_a_protocol_error_at_once() -> None:
    engine = greet()
    round = set_round(1)
    engine.start(round, T0)
    receive(engine, 0, bytes.fromhex("15030100020246"), T0)
    assert engine.topology.nodes[0].state == DOWN
    assert outcome(round) == "PROTO"
    assert "TLS" in cause(round)


@pytest.mark.case("C54")
@pytest.mark.case("C48")
@pytest.mark.parametrize(
    "reply", [b"-WRONGPASS no\r\n", b"-LOADING wait\r\n", b"HTTP/1.0 400 no\r\n", b"+QUEUED\r\n"]
)
def test_failed_handshakes_back_off_exponentially(reply: bytes) -> None:
    engine = greet(password=PASSWORD)
    master = engine.topology.nodes[0]
    now = T0
    pauses = []
    for _ in range(9):
        receive(engine, 0, reply, now)
        assert master.state == DOWN
        pauses.append((master.health.retry_ns - now) // MS)
        assert not due(engine, master.health.retry_ns - 1)
        assert due(engine, master.health.retry_ns) == 1
        now = master.health.retry_ns
        begin_dial(engine, 0, now)
        opened(engine, 0, now)
        assert take(engine, 0) == resp("AUTH", PASSWORD)
    assert pauses == [10, 20, 40, 80, 160, 320, 500, 500, 500]
    assert len(engine.events) == 1  # nine failures are logged once (C161 in tests/cases.md)


@pytest.mark.case("C161")
def test_failure_and_recovery_are_each_reported_once() -> None:
    engine = make_engine()
    now = T0
    for _ in range(20):
        begin_dial(engine, 0, now)
        lose(engine, 0, "refused", "connection refused", now)
        now += 500 * MS
    connect(engine, 0, now)
    for _ in range(3):
        engine.start(set_round(1), now)
        receive(engine, 0, OK, now)
    assert engine.events == [
        ("127.0.0.1:7001", "refused", "connection refused", None),
        ("127.0.0.1:7001", "recovered", "", None),
    ]


@pytest.mark.case("C151")
def test_a_password_echoed_in_a_server_error_is_not_shown() -> None:
    engine = greet(password=PASSWORD)
    round = set_round(1)
    engine.start(round, T0)
    # Servers without AUTH, such as Redis with `rename-command AUTH ""`, echo its arguments.
    receive(
        engine,
        0,
        f"-ERR unknown command 'AUTH', with args beginning with: '{PASSWORD}' \r\n".encode(),
        T0,
    )
    assert outcome(round) == "CONFIG"
    assert PASSWORD not in repr((round.outcomes(), stats_of(engine), engine.events))


@pytest.mark.case("C153")
def test_a_token_echoed_in_an_unknown_command_error_is_not_shown() -> None:
    engine = ready_engine()
    round = one_round(RELEASE)
    engine.start(round, T0)
    receive(
        engine,
        0,
        b"-ERR unknown command 'EVALSHA', with args beginning with: '%s' '1' 'k' '%s' \r\n"
        % (scripts.RELEASE.sha, TOKEN),
        T0,
    )
    assert outcome(round) == "ERR"
    assert TOKEN.decode() not in repr((round.outcomes(), stats_of(engine), engine.events))


@pytest.mark.case("C153")
@pytest.mark.parametrize("token", [TOKEN, b"22LettersDigitsRandom0"], ids=["ours", "redlock-py's"])
def test_a_token_echoed_in_an_unrecognized_server_error_is_not_shown(token: bytes) -> None:
    engine = ready_engine()
    round = one_round(RELEASE, token)
    engine.start(round, T0)
    receive(engine, 0, b"-ERR cannot take %s here\r\n" % token, T0)
    assert token.decode() not in repr((round.outcomes(), stats_of(engine), engine.events))


def test_a_long_binary_server_error_is_reported_as_one_short_printable_line() -> None:
    engine = ready_engine()
    round = set_round(1)
    engine.start(round, T0)
    receive(engine, 0, b"-ERR \x1b[31m\x00\xff\t" + b"x" * 60_000 + b"\r\n", T0)
    assert outcome(round) == "ERR"
    assert cause(round).isprintable()
    assert len(cause(round)) <= 200


def test_a_connection_without_a_handshake_reply_times_out_and_gets_no_set() -> None:
    engine = make_engine(connect_ms=1000)
    round = set_round(1)
    begin_dial(engine, 0, T0)
    opened(engine, 0, T0)
    engine.start(round, T0)
    assert take(engine, 0) == CLIENT_ID
    engine.tick(T0 + 999 * MS)
    assert engine.topology.nodes[0].state == GREETING
    assert engine.next_ns() == T0 + 1000 * MS
    engine.tick(T0 + 1000 * MS)
    assert engine.topology.nodes[0].state == DOWN
    assert outcome(round) == "timeout"
    assert "handshake" in cause(round)


# -- the tables of state transitions and handshake steps ------------------------------------------

# Each handshake step in `STEPS` has a code, `answer`, for the type of reply that it expects: 1 for
# OK, 4 for an integer, and 100 for a text. This maps each code to a valid reply.
ANSWER = {1: OK, 4: b":7\r\n", 100: info("0123ab")}


def in_state(state: int) -> tuple[Engine, Any]:
    """Return an engine and its connection, which is in `state`."""
    engine = make_engine()
    if state == READY:
        connect(engine)
        return engine, connection_of(engine, 0)
    begin_dial(engine, 0, T0)
    connection = connection_of(engine, 0)
    if state == GREETING:
        opened(engine, 0, T0)
    elif state == DOWN:
        lose(engine, 0, "closed", "reset", T0)
    assert connection.state == state
    return engine, connection


def answered(engine: Engine, connection: Any) -> None:
    for answer in (ANSWER[4], ANSWER[100]):
        engine.feed(connection, answer, len(answer), T0)
        engine.parse_fed()


@pytest.mark.parametrize("state", FOLLOWS)
def test_connection_state_transitions_match_the_transition_table(state: int) -> None:
    seen = set()
    for event in (
        lambda _, connection: connection.connected(T0),
        answered,
        lambda engine, connection: engine.broke(connection, "closed", "reset", T0),
    ):
        engine, connection = in_state(state)
        event(engine, connection)
        seen.add(connection.state)
    assert seen - {state} == set(FOLLOWS[state])


# The handshake steps for a standalone server. tests/integration/topologies and tests/compat cover
# the other steps.
OTHER = ("PING", "CLUSTER SLOTS", "EVAL check", "EVALSHA check", "SCRIPT check")
USUAL = [step for step in STEPS.values() if step.words and step.name not in OTHER]


def greet_until(part: int) -> Engine:
    """Return an engine that awaits the replies to group number `part` of the handshake's commands.

    The handshake sends each group only after all replies to the previous one.
    """
    engine = greet((b"60000", b"66000", b""), **SETTINGS)
    for before in sorted({step.part for step in USUAL if step.part <= part}):
        steps = [step for step in USUAL if step.part == before]
        connection = connection_of(engine, 0)
        assert commands(take(engine, 0)) == [
            list(step.words(connection.handshake) or ()) for step in steps
        ]
        if before < part:
            receive(engine, 0, b"".join(ANSWER[step.answer] for step in steps), T0)
    return engine


@pytest.mark.parametrize("step", USUAL, ids=lambda step: step.name)
def test_a_bad_handshake_reply_closes_the_connection_except_a_refused_optional_step(
    step: Any,
) -> None:
    others = [other for other in USUAL if other.part == step.part]
    before = b"".join(ANSWER[other.answer] for other in others[: others.index(step)])
    after = b"".join(ANSWER[other.answer] for other in others[others.index(step) + 1 :])
    # With quarantine enabled, INFO is required, because it gives the server's run ID.
    optional = step.optional and step.name != "INFO"

    for refusal, ends in (
        (ANSWER[step.answer], ""),
        (b"-ERR unknown command\r\n", "" if optional else "CONFIG"),
        (b"-NOPERM no permissions\r\n", "" if optional else "CONFIG"),
        (b"-NOAUTH Authentication required.\r\n", "CONFIG"),
        (b"-LOADING Redis is loading the dataset in memory\r\n", "LOADING"),
        *((answer, "PROTO") for answer in (OK, b":7\r\n", NIL) if answer != ANSWER[step.answer]),
    ):
        engine = greet_until(step.part)
        receive(engine, 0, before + refusal + after, T0)
        master = engine.topology.nodes[0]
        if ends:
            assert (master.state, master.health.outcome) == (DOWN, ends)
        else:
            last = step.part == USUAL[-1].part
            assert master.state == (READY if last else GREETING)
            assert (take(engine, 0) == b"") == last


# -- replies split at any byte --------------------------------------------------------------------


def view(engine: Engine, rounds: list[Round]) -> Any:
    """Return the state that must not depend on how the replies were split into chunks."""
    master = engine.topology.nodes[0]
    return (
        master.state,
        master.in_flight,
        master.suspect,
        sum(count for _, _, count in master.deletes.entries),
        [round.votes(j) for round in rounds for j in range(round.item_count)],
        [round.verdicts() for round in rounds],
        [round.ended for round in rounds],
        [
            (word, "" if word == "PROTO" else text, ms)
            for round in rounds
            for word, text, ms in round.outcomes()
        ],
        take(engine, 0),
        [(text if word != "PROTO" else word) for _, word, text, _ in engine.events],
    )


def feed(kinds: list[int], parts: list[bytes]) -> Any:
    """Send one command for each of `kinds`, and receive the replies as the chunks `parts`.

    Returns the resulting state, as `view` gives it.
    """
    engine = ready_engine()
    rounds = [one_round(kind) for kind in kinds]
    for round in rounds:
        engine.start(round, T0)
    assert len(commands(take(engine, 0))) == len(rounds)
    for part in parts:
        receive(engine, 0, part, T0 + MS)
    return view(engine, rounds)


LOADING = b"-LOADING Redis is loading the dataset in memory\r\n"
STREAMS: dict[str, tuple[list[int], bytes]] = {
    "granted": ([ACQUIRE], OK),
    "taken": ([ACQUIRE], NIL),
    "ours": ([RELEASE], OURS),
    "foreign": ([RELEASE], FOREIGN),
    "missing": ([RELEASE], MISSING),
    "extended": ([EXTEND], OURS),
    "owned": ([OWNED], OURS),
    "locked": ([LOCKED], FOREIGN),
    "noscript": ([RELEASE], b"-NOSCRIPT x\r\n"),
    "noscript to SET": ([ACQUIRE], b"-NOSCRIPT x\r\n"),
    "err": ([ACQUIRE], b"-ERR x\r\n"),
    "err to a script": ([RELEASE], b"-ERR x\r\n"),
    "loading": ([ACQUIRE], LOADING),
    "loading to a release": ([RELEASE], LOADING),
    "readonly": ([ACQUIRE], b"-READONLY x\r\n"),
    "noauth": ([EXTEND], b"-NOAUTH x\r\n"),
    "nil array": ([ACQUIRE], b"*-1\r\n"),
    "null of RESP3": ([ACQUIRE], b"_\r\n"),
    "hello map": ([ACQUIRE], b"%2\r\n+server\r\n+redis\r\n+proto\r\n:3\r\n"),
    "push": ([ACQUIRE], b">2\r\n+invalidate\r\n*1\r\n+k\r\n"),
    "bulk": ([ACQUIRE], b"$2\r\nOK\r\n"),
    "garbage": ([ACQUIRE], b"garbage\r\n"),
    "bad integer": ([RELEASE], b":1a\r\n"),
    "too many": ([ACQUIRE, RELEASE, ACQUIRE], OK + OURS + NIL),
    "one and a half": ([ACQUIRE, RELEASE], OK + b":1"),
    "one and a carriage return": ([ACQUIRE, RELEASE], OK + b":1\r"),
    "half": ([ACQUIRE], b"+O"),
    "a type byte": ([RELEASE], b":"),
    "errors among answers": (
        [ACQUIRE, RELEASE, EXTEND, ACQUIRE],
        OK + b"-ERR x\r\n" + MISSING + b"-OOM x\r\n",
    ),
    "noscript among answers": (
        [RELEASE, RELEASE, ACQUIRE, RELEASE],
        NOSCRIPT + NOSCRIPT + OK + OURS,
    ),
}


@pytest.mark.case("C71")
@pytest.mark.case("C72")
@pytest.mark.case("C73")
@pytest.mark.parametrize("name", STREAMS)
def test_replies_give_the_same_result_whole_split_or_byte_by_byte(name: str) -> None:
    kinds, data = STREAMS[name]
    whole = feed(kinds, [data])
    assert feed(kinds, [bytes([byte]) for byte in data]) == whole
    for at in range(1, len(data)):
        assert feed(kinds, [data[:at], data[at:]]) == whole, at
    assert feed(kinds, [data[:1], data[1:-1], data[-1:]]) == whole
    assert feed(kinds, [b"", data, b""]) == whole


ANSWERS = {
    ACQUIRE: [OK, NIL, b"-ERR x\r\n", b"-OOM no\r\n"],
    RELEASE: [OURS, FOREIGN, MISSING, b"-ERR x\r\n", NOSCRIPT, LOADING],
    EXTEND: [OURS, FOREIGN, MISSING, b"-WRONGTYPE x\r\n", NOSCRIPT],
    LOCKED: [OURS, FOREIGN, MISSING, b"-NOPERM x\r\n", NOSCRIPT],
}
ROUNDS = st.sampled_from(list(ANSWERS)).flatmap(
    lambda kind: st.tuples(st.just(kind), st.sampled_from(ANSWERS[kind]))
)


@pytest.mark.case("C71")
@pytest.mark.case("C72")
@given(st.lists(ROUNDS, min_size=1, max_size=12), st.data())
@QUICK
def test_pipelined_replies_split_at_random_points_give_the_same_result(
    rounds: list[tuple[int, bytes]], data: st.DataObject
) -> None:
    kinds = [kind for kind, _ in rounds]
    stream = b"".join(answer for _, answer in rounds)
    cuts = sorted(data.draw(st.sets(st.integers(1, len(stream) - 1), max_size=8)))
    parts = [stream[a:b] for a, b in zip([0, *cuts], [*cuts, len(stream)], strict=True)]
    assert feed(kinds, parts) == feed(kinds, [stream])


@pytest.mark.parametrize(
    ("kind", "reply", "word", "verdict"),
    [
        (ACQUIRE, OK, "granted", YES),
        (ACQUIRE, NIL, "taken", NO),
        (RELEASE, OURS, "ours", YES),
        (RELEASE, FOREIGN, "foreign", NO),
        (RELEASE, MISSING, "missing", NO),
        (EXTEND, OURS, "ours", YES),
        (EXTEND, FOREIGN, "foreign", NO),
        (EXTEND, MISSING, "missing", NO),
        (OWNED, OURS, "ours", YES),
        (OWNED, FOREIGN, "foreign", NO),
        (OWNED, MISSING, "missing", NO),
        (LOCKED, OURS, "ours", YES),
        (LOCKED, FOREIGN, "foreign", YES),
        (LOCKED, MISSING, "missing", NO),
    ],
)
def test_each_valid_reply_gives_the_matching_outcome_and_verdict(
    kind: int, reply: bytes, word: str, verdict: int
) -> None:
    engine = ready_engine()
    round = one_round(kind)
    engine.start(round, T0)
    receive(engine, 0, reply, T0 + 3 * MS)
    assert round.ended
    assert round.verdict() == verdict
    assert round.outcomes() == [(word, "", 3.0)]
    assert engine.topology.nodes[0].state == READY


# -- unexpected replies ---------------------------------------------------------------------------

BAD_INTEGERS = [
    b":",
    b":+1",
    b":1a",
    b":1 ",
    b": 1",
    b":99999999999999999999",
    b":9223372036854775808",
    b":-0",
    b":01",
    b":0x1",
    b":1.0",
    b":1\r",
    b":1\0",
    b":\xd9\xa1",
    b":3",
    b":-2",
    b":9223372036854775807",
    b":4294967297",
    b":-4294967295",
]
WRONG_FOR_SCRIPTS = [
    b"+OK",
    b"+1",
    b"$-1",
    b"$1\r\n1",
    b"*-1",
    b"*0",
    b"*1\r\n:1",
    b"#t",
    b",1.0",
    b"(1",
    b"_",
    b"$ 3\r\nabc",
    b"$03\r\nabc",
    b"$3\r\nabcdef",
]
WRONG_FOR_SET = [
    b":1",
    b":0",
    b"+QUEUED",
    b"+PONG",
    b"+ok",
    b"+OKAY",
    b"+OK ",
    b"+OK\0",
    b"+OK\r",
    b"+",
    b"$2\r\nOK",
    b"$0\r\n",
    b"*0",
    b"*-1",
    b"#t",
    b"_",
    b"=6\r\ntxt:OK",
    b"~1\r\n+OK",
]
# Huge or malformed lengths, from cases C74 and C75 in tests/cases.md.
HUGE = [
    b"*4294967295",
    b"*9223372036854775807",
    b"%9223372036854775807",
    b"$9223372036854775807",
    b"$2147483648",
    b"*-2",
    b"$-2",
    b"$-9223372036854775808",
    b"$-99999999999999999999",
    b"$-",
    b"$-1x",
    b"$-01",
    b"$",
    b"*",
]


def must_break(kind: int, data: bytes) -> None:
    """Check that the reply `data` closes the connection and fails all commands in flight.

    It is delivered both whole and in pieces.
    """
    for parts in (
        [data],
        [bytes([byte]) for byte in data] if len(data) < 100 else [data[:50], data[50:]],
    ):
        engine = ready_engine()
        round, behind = one_round(kind), one_round(RELEASE)
        engine.start(round, T0)
        engine.start(behind, T0)
        for part in parts:
            receive(engine, 0, part, T0)
        master = engine.topology.nodes[0]
        assert master.state == DOWN
        assert round.votes() == (0, 0, 1)
        assert behind.votes() == (0, 0, 1)
        assert outcome(round) == "PROTO"
        assert cause(round)
        assert master.stats()["errors"] == {"PROTO": 1}
        assert take(engine, 0) == b""
        receive(engine, 0, OK + OURS, T0)  # replies after the protocol error are ignored
        assert round.votes() == (0, 0, 1)
        assert master.in_flight == 0


@pytest.mark.case("C76")
@pytest.mark.parametrize("reply", BAD_INTEGERS)
def test_an_invalid_integer_reply_closes_the_connection(reply: bytes) -> None:
    for kind in (RELEASE, EXTEND, OWNED, LOCKED):
        must_break(kind, reply + b"\r\n")


@pytest.mark.case("C76")
@pytest.mark.case("C77")
@pytest.mark.parametrize("reply", WRONG_FOR_SCRIPTS)
def test_a_script_reply_of_the_wrong_type_closes_the_connection(reply: bytes) -> None:
    for kind in (RELEASE, EXTEND):
        must_break(kind, reply + b"\r\n")


@pytest.mark.case("C77")
@pytest.mark.parametrize("reply", WRONG_FOR_SET)
def test_a_set_reply_of_the_wrong_type_closes_the_connection(reply: bytes) -> None:
    must_break(ACQUIRE, reply + b"\r\n")


@pytest.mark.case("C75")
@pytest.mark.parametrize("reply", HUGE)
def test_a_reply_with_a_huge_length_closes_the_connection(reply: bytes) -> None:
    for kind in (ACQUIRE, RELEASE):
        must_break(kind, reply + b"\r\n")


@pytest.mark.case("C74")
@pytest.mark.parametrize("depth", [1, 9, 100_000, 1_000_000])
def test_a_nested_array_reply_closes_the_connection(depth: int) -> None:
    must_break(ACQUIRE, b"*1\r\n" * depth)


@pytest.mark.case("C79")
@pytest.mark.parametrize(
    "data",
    [
        b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n" + OK,
        b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n" * 1000 + OK,
        b"|1\r\n+a\r\n+b\r\n" + OK,
        b">0\r\n",
    ],
)
def test_a_resp3_push_message_closes_the_connection(data: bytes) -> None:
    must_break(ACQUIRE, data)


@pytest.mark.case("C79")
def test_a_push_message_after_a_valid_reply_fails_only_the_next_command() -> None:
    engine = ready_engine()
    first, second = set_round(1), set_round(1)
    engine.start(first, T0)
    engine.start(second, T0)
    receive(engine, 0, OK, T0)
    receive(engine, 0, b">2\r\n+invalidate\r\n+k\r\n" + OK, T0)
    assert engine.topology.nodes[0].state == DOWN
    assert outcome(first) == "granted"
    assert outcome(second) == "PROTO"


@pytest.mark.case("C80")
@pytest.mark.parametrize("start", [b"-ERR ", b"+", b":", b"$-", b"$", b"*", b"x"])
@pytest.mark.parametrize("step", [1000, 16_384, 65_536, 300_000])
def test_an_endless_reply_line_closes_the_connection_after_64_kib(start: bytes, step: int) -> None:
    engine = ready_engine()
    round = set_round(1)
    engine.start(round, T0)
    receive(engine, 0, start, T0)
    given_bytes = 0
    while engine.topology.nodes[0].state != DOWN:
        receive(engine, 0, b"1" * step, T0)
        given_bytes += step
        assert given_bytes <= 64 * 1024 + step
    assert outcome(round) == "PROTO"
    assert round.votes() == (0, 0, 1)


@pytest.mark.case("C80")
def test_a_complete_error_line_closes_the_connection_only_if_over_64_kib() -> None:
    for size, state in ((65_000, READY), (65_535, DOWN), (200_000, DOWN)):
        data = b"-ERR " + b"x" * (size - 5) + b"\r\n"
        for parts in ([data], [data[:30_000], data[30_000:60_000], data[60_000:]]):
            engine = ready_engine()
            round = set_round(1)
            engine.start(round, T0)
            for part in parts:
                receive(engine, 0, part, T0)
            assert engine.topology.nodes[0].state == state, (size, len(parts))
            assert round.votes() == (0, 0, 1)


@pytest.mark.case("C80")
def test_an_oversized_line_after_valid_batch_replies_closes_the_connection() -> None:
    engine = ready_engine()
    round = many(ACQUIRE, 1, 200, 1000)
    engine.start(round, T0)
    receive(engine, 0, OK * 100 + b"-" + b"x" * 70_000, T0)
    assert engine.topology.nodes[0].state == DOWN
    for j in range(200):
        yes, no, failed = round.votes(j)
        assert (no, yes + failed) == (0, 1)


@pytest.mark.parametrize("data", [OK, OURS, NIL, b"-ERR x\r\n", b"+O\r\n", b">1\r\n+k\r\n"])
def test_an_unsolicited_reply_closes_an_idle_connection(data: bytes) -> None:
    engine = ready_engine()
    receive(engine, 0, data, T0)
    assert engine.topology.nodes[0].state == DOWN
    assert engine.topology.nodes[0].stats()["errors"] == {"PROTO": 1}


def test_more_replies_than_commands_close_the_connection_and_grant_nothing() -> None:
    engine = ready_engine()
    first, second = set_round(1), set_round(1)
    engine.start(first, T0)
    engine.start(second, T0)
    receive(engine, 0, OK * 3, T0)  # with three replies to two commands, none can be trusted
    assert engine.topology.nodes[0].state == DOWN
    assert first.votes() == second.votes() == (0, 0, 1)


@pytest.mark.parametrize("before", [b"", OK])
def test_a_partial_unsolicited_reply_does_not_grant_the_next_set(before: bytes) -> None:
    engine = ready_engine()
    if before:
        engine.start(set_round(1), T0)
    receive(engine, 0, before + b"+O", T0)
    round = set_round(1)
    engine.start(round, T0 + MS)
    receive(engine, 0, b"K\r\n", T0 + 2 * MS)  # this reply began before the SET was sent
    assert round.votes()[0] == 0
    assert engine.topology.nodes[0].state == DOWN


@pytest.mark.parametrize(
    "first",
    [
        b":7\r\n" + OURS,
        b"+OK\r\n" + OURS,
        b"-READONLY x\r\n" + OURS,
        b":x\r\n" + OURS,
        b"-ERR x\n" + OURS,
        b"-NOAUTH x\r\n" + OURS,
    ],
)
def test_bytes_left_by_a_broken_connection_do_not_count_for_another_master(first: bytes) -> None:
    """All masters share one parser, so it must discard a broken connection's unparsed bytes."""
    engine = ready_engine(3)
    one, two = Round(RELEASE, 3, [b"a"], [b"t"]), Round(RELEASE, 3, [b"b"], [b"t"])
    engine.start(one, T0)
    engine.start(two, T0)
    receive(engine, 0, first, T0)
    assert engine.topology.nodes[0].state == DOWN
    receive(engine, 1, FOREIGN, T0)
    receive(engine, 2, MISSING + FOREIGN, T0)
    assert [outcome(one, i) for i in (1, 2)] == ["foreign", "missing"]
    assert [outcome(two, i) for i in (1, 2)] == [None, "foreign"]
    assert one.votes() == (0, 2, 1)
    assert two.votes() == (0, 1, 1)


@given(st.binary(max_size=60), st.lists(st.integers(1, 59), max_size=3))
@QUICK
def test_random_reply_bytes_never_count_as_a_grant(data: bytes, cuts: list[int]) -> None:
    for kind, grants in ((ACQUIRE, b"+OK\r\n"), (RELEASE, b":1\r\n")):
        engine = ready_engine()
        round = one_round(kind)
        engine.start(round, T0)
        at = 0
        for cut in [*sorted(cuts), len(data)]:
            receive(engine, 0, data[at:cut], T0)
            at = max(at, cut)
        assert round.votes()[0] == 0 or data.startswith(grants)
        assert sum(round.votes()) <= 1


LINES = st.lists(
    st.sampled_from(
        [
            *(OK, NIL, OURS, FOREIGN, MISSING, NOSCRIPT, LOADING),
            *(b"-READONLY x\r\n", b"+x\r\n", b":7\r\n", b"*1\r\n", b"\r\n"),
            *(b"+OK\n", b":1\n", b"$-1\n", b"-ERR\n", b"+OK", b":1", b"\r", b"\n"),
        ]
    ),
    max_size=8,
).map(b"".join)


@given(LINES, st.lists(st.sampled_from([ACQUIRE, RELEASE, EXTEND]), min_size=1, max_size=4))
@QUICK
def test_corrupted_replies_never_vote_twice_or_for_another_command(
    data: bytes, kinds: list[int]
) -> None:
    """Each command gets at most one result, and the nth succeeds only if the nth line says so."""
    engine = ready_engine()
    rounds = [one_round(kind) for kind in kinds]
    for round in rounds:
        engine.start(round, T0)
    receive(engine, 0, data, T0)
    lines = data.split(b"\n")
    for place, round in enumerate(rounds):
        assert sum(round.votes()) <= 1
        if round.votes()[0] and b"NOSCRIPT" not in data:
            assert lines[place] == (b"+OK\r" if round.command == ACQUIRE else b":1\r")


# -- the order of replies -------------------------------------------------------------------------


def test_late_replies_to_an_ended_round_do_not_count_for_the_next_round() -> None:
    engine = ready_engine()
    late = set_round(1, b"late")
    engine.start(late, T0)
    engine.tick(T0 + 50 * MS)
    assert late.ended
    engine.clean_up(late)
    receive(engine, 0, b"", T0 + 60 * MS)
    round = Round(RELEASE, 1, [b"k"], [b"t"])
    engine.start(round, T0 + 60 * MS)
    assert engine.topology.nodes[0].in_flight == 3
    receive(engine, 0, OK, T0 + 61 * MS)  # the reply to the timed-out SET
    assert not round.ended
    receive(engine, 0, OURS, T0 + 61 * MS)  # the reply to that attempt's delete
    assert not round.ended
    assert late.verdict() != YES
    receive(engine, 0, FOREIGN, T0 + 61 * MS)
    assert round.ended
    assert round.verdict() == NO
    assert engine.topology.nodes[0].in_flight == 0


@pytest.mark.parametrize("count", [1, 63, 64, 65, 200, 1000])
def test_replies_are_matched_to_pipelined_rounds_in_order(count: int) -> None:
    engine = ready_engine()
    rounds: list[Round] = []
    done = 0
    for j in range(count):  # the ring buffer of commands in flight wraps around and grows
        round = set_round(1, b"%d" % j)
        engine.start(round, T0)
        rounds.append(round)
        if j % 3 == 2:
            receive(engine, 0, OK if done % 5 else NIL, T0)
            done += 1
    assert [words[1] for words in commands(take(engine, 0))] == [b"%d" % j for j in range(count)]
    answers = [OK if j % 5 else NIL for j in range(done, count)]
    receive(engine, 0, b"".join(answers), T0)
    assert [round.verdict() for round in rounds] == [YES if j % 5 else NO for j in range(count)]
    assert engine.topology.nodes[0].in_flight == 0


def test_a_round_is_no_longer_referenced_after_its_reply_or_a_disconnect() -> None:
    engine = ready_engine()
    round = set_round(1)
    before = sys.getrefcount(round)
    engine.start(round, T0)
    assert sys.getrefcount(round) > before
    receive(engine, 0, OK, T0)
    assert sys.getrefcount(round) == before
    engine.start(round, T0)
    lose(engine, 0, "closed", "reset", T0)
    gc.collect()
    assert sys.getrefcount(round) == before


# -- NOSCRIPT -------------------------------------------------------------------------------------


def warm(engine: Engine) -> Engine:
    """Run the release, extend and query scripts on each connection, so later calls use EVALSHA."""
    for kind in (RELEASE, EXTEND, OWNED):
        round = Round(kind, engine.n, [b"w"], [b"w"], 1 if kind == EXTEND else -1)
        engine.start(round, T0 - MS)
        for i in range(engine.n):
            take(engine, i)
            receive(engine, i, MISSING, T0 - MS)
    return engine


NAMES = [(RELEASE, "release"), (EXTEND, "extend"), (OWNED, "look"), (LOCKED, "look")]


@pytest.mark.case("C59")
@pytest.mark.parametrize(("kind", "name"), NAMES)
def test_a_script_text_is_sent_once_per_connection_and_then_only_its_hash(
    kind: int, name: str
) -> None:
    """The text may be sent up front or after NOSCRIPT.

    `forms` lists the names of the scripts sent, with "!" appended where the full text was sent.
    """
    engine = ready_engine()
    seen = []
    for known in (False, True, True):
        round = one_round(kind)
        engine.start(round, T0)
        for form in forms(take(engine, 0)):
            seen.append(form)
            known = known or form.endswith("!")
            receive(engine, 0, OURS if known else NOSCRIPT, T0)
        seen += forms(take(engine, 0))
        if not round.ended:
            receive(engine, 0, OURS, T0)
        assert round.votes() == (1, 0, 0)
    assert seen.count(name + "!") == 1
    assert seen[-2:] == [name, name]


@pytest.mark.case("C59")
@pytest.mark.parametrize(("kind", "name"), NAMES)
def test_noscript_resends_the_script_text_and_later_calls_use_the_hash(
    kind: int, name: str
) -> None:
    engine = warm(ready_engine())
    round = one_round(kind)
    engine.start(round, T0)
    assert forms(take(engine, 0)) == [name]
    receive(engine, 0, NOSCRIPT, T0)
    assert not round.ended
    sent = take(engine, 0)
    assert forms(sent) == [name + "!"]
    tail = [b"1000"] if kind == EXTEND else []
    assert commands(sent)[0][2:] == [b"1", b"k", TOKEN, *tail]
    receive(engine, 0, OURS, T0)
    assert round.votes() == (1, 0, 0)
    assert round.verdict() == YES
    again = one_round(kind)
    engine.start(again, T0)
    assert forms(take(engine, 0)) == [name]
    receive(engine, 0, OURS, T0)
    assert engine.topology.nodes[0].stats()["errors"] == {}


@pytest.mark.case("C60")
def test_after_noscript_only_the_first_resent_command_carries_the_script_text() -> None:
    engine = warm(ready_engine())
    rounds = [Round(RELEASE, 1, [b"k%d" % j], [b"t"]) for j in range(4)]
    granted = set_round(1)
    for round in [*rounds[:3], granted, rounds[3]]:
        engine.start(round, T0)
    assert forms(take(engine, 0)) == ["release", "release", "release", "SET", "release"]
    receive(engine, 0, NOSCRIPT * 2, T0)
    assert forms(take(engine, 0)) == ["release!", "release"]
    receive(engine, 0, NOSCRIPT + OK + NOSCRIPT, T0)
    assert granted.verdict() == YES
    sent = take(engine, 0)
    assert forms(sent) == ["release", "release"]
    assert [words[3] for words in commands(sent)] == [b"k2", b"k3"]
    receive(engine, 0, OURS + MISSING + OURS + FOREIGN, T0)
    assert [round.votes() for round in rounds] == [(1, 0, 0), (0, 1, 0), (1, 0, 0), (0, 1, 0)]
    assert engine.topology.nodes[0].in_flight == 0


@pytest.mark.case("C60")
def test_noscript_within_a_batch_resends_only_the_refused_releases() -> None:
    engine = warm(ready_engine())
    round = many(RELEASE, 1, 500)
    engine.start(round, T0)
    assert forms(take(engine, 0)) == ["release"] * 500
    # Simulate a SCRIPT FLUSH after the first 100 releases.
    receive(engine, 0, OURS * 100 + NOSCRIPT * 400, T0)
    again = take(engine, 0)
    assert forms(again) == ["release!"] + ["release"] * 399
    assert [words[3] for words in commands(again)] == [b"k%d" % j for j in range(100, 500)]
    receive(engine, 0, OURS * 399 + MISSING, T0)
    assert [round.votes(j) for j in range(499)] == [(1, 0, 0)] * 499
    assert round.votes(499) == (0, 1, 0)
    assert round.verdicts() == bytes([YES] * 499 + [NO])
    assert engine.topology.nodes[0].in_flight == 0
    assert not engine.refill(round, T0)
    assert take(engine, 0) == b""


def test_texts_of_two_scripts_are_sent_once_each() -> None:
    engine = warm(ready_engine())
    rounds = [one_round(kind, b"%d" % i) for i, kind in enumerate([RELEASE, EXTEND] * 2)]
    for round in rounds:
        engine.start(round, T0)
    assert forms(take(engine, 0)) == ["release", "extend"] * 2
    receive(engine, 0, NOSCRIPT * 4, T0)
    assert forms(take(engine, 0)) == ["release!", "extend!", "release", "extend"]
    receive(engine, 0, OURS * 4, T0)
    assert [round.verdict() for round in rounds] == [YES] * 4


def test_the_script_text_is_sent_again_on_a_new_connection() -> None:
    engine = warm(ready_engine())
    engine.start(one_round(RELEASE), T0)
    take(engine, 0)
    lose(engine, 0, "closed", "reset", T0)
    connect(engine, 0, T0)  # this may be a new server, with an empty script cache
    sent = forms(take(engine, 0))
    if "release!" not in sent:
        receive(engine, 0, NOSCRIPT, T0)
        sent = forms(take(engine, 0))
    assert sent == ["release!"]


@pytest.mark.parametrize("make", [ready_engine, lambda: warm(ready_engine())], ids=["new", "warm"])
def test_repeated_noscript_replies_fail_the_round_after_a_few_resends(
    make: Callable[[], Engine],
) -> None:
    engine = make()
    round = one_round(RELEASE)
    engine.start(round, T0)
    sent = forms(take(engine, 0))
    while engine.topology.nodes[0].in_flight:
        receive(engine, 0, NOSCRIPT, T0)
        sent += forms(take(engine, 0))
        assert len(sent) < 10
    assert round.votes() == (0, 0, 1)
    assert outcome(round) == "NOSCRIPT"
    assert engine.topology.nodes[0].state == READY


def test_a_noscript_reply_to_set_fails_the_round_without_a_resend() -> None:
    engine = ready_engine()
    round = set_round(1)
    engine.start(round, T0)
    take(engine, 0)
    receive(engine, 0, NOSCRIPT, T0)
    assert outcome(round) == "NOSCRIPT"
    assert take(engine, 0) == b""


def test_a_noscript_reply_resets_the_silence_timer() -> None:
    engine = warm(ready_engine())
    round = one_round(RELEASE)
    engine.start(round, T0)
    receive(engine, 0, NOSCRIPT, T0 + 40 * MS)
    engine.tick(T0 + 60 * MS)
    assert not engine.topology.nodes[0].suspect
