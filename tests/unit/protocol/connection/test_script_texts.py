"""When a command carries its script's text, and when it is sent again after NOSCRIPT (rule 7).

A server can evict a script at any time, and its ACL may forbid either EVAL or EVALSHA.
"""

import dataclasses

import pytest
from support.world import (
    BY_TEXT,
    MS,
    NO_INFO,
    NO_QUORUM,
    OK,
    OURS,
    T0,
    YES,
    begin_dial,
    commands,
    forms,
    info,
    many,
    opened,
    ready_engine,
    receive,
    take,
)

from redlock_fast._config.masters import parse_masters
from redlock_fast._io.native_renewer import NativeRenewer
from redlock_fast._io.reactor.reactor import Reactor
from redlock_fast._protocol.engine.engine import Engine
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.timeouts import Timeouts
from redlock_fast._protocol.wire.commands import (
    ACQUIRE,
    EXTEND,
    OWNED,
    RELEASE,
    RETOKEN,
    SHARE,
    SHARE_EXTEND,
    SIGNAL,
)

NOSCRIPT = b"-NOSCRIPT No matching script. Please use EVAL.\r\n"
NOPERM = b"-NOPERM this user has no permissions to run this command\r\n"
LOADED = b"$40\r\n%s\r\n" % (b"a" * 40)


def engine_without(forbidden, identity=NO_INFO):
    """An engine whose only master has refused the command `forbidden` in the handshake."""
    (options,) = parse_masters(["redis://127.0.0.1:7001"])
    options = dataclasses.replace(options, checks_scripting=True)
    engine = Engine([options], Timeouts.fixed(50, 1000), float)
    replies = {b"INFO": identity, b"SCRIPT": b"-ERR Error compiling script\r\n", forbidden: NOPERM}
    begin_dial(engine, 0, T0)
    opened(engine, 0, T0)
    while found := commands(take(engine, 0)):
        receive(engine, 0, b"".join(replies.get(words[0], OURS) for words in found), T0)
    return engine


def sent(engine):
    """Like `forms`, but it also names the script of a SCRIPT LOAD."""
    data = take(engine, 0)
    return [
        f"load {BY_TEXT[words[2]]}" if form == "SCRIPT" else form
        for words, form in zip(commands(data), forms(data), strict=True)
    ]


def start(engine, kind, key=b"k", token=b"t"):
    engine.start(round := Round(kind, engine.n, [key], [token], 1000), T0)
    return round


def leases(engine, *tokens):
    """Return a native renewer, and its handles for locks with these tokens, all due at T0."""
    renewer = NativeRenewer(Reactor(engine))
    renewer.running = True  # so that it starts no real thread
    handles = [renewer.renewal_handle(b"k", token, 900, 0, FOREVER) for token in tokens]
    for handle in handles:
        handle.postpone(T0, 1)
    return renewer, handles


# -- the first sending -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (ACQUIRE, ["SET", "SET"]),
        (SHARE, ["share!", "share"]),
        (EXTEND, ["extend!", "extend"]),
        (RELEASE, ["release!", "release"]),
        (RETOKEN, ["retoken!", "retoken!"]),
        (SIGNAL, ["signal!", "signal!"]),
    ],
)
def test_a_script_is_sent_once_unless_a_resend_of_its_command_would_come_too_late(kind, expected):
    engine = ready_engine()
    for _ in expected:
        start(engine, kind)
    assert sent(engine) == expected


@pytest.mark.parametrize(("kind", "expected"), [(SHARE, "share!"), (RELEASE, "release")])
def test_of_the_rounds_that_nobody_awaits_only_a_repair_carries_its_script(kind, expected):
    engine = ready_engine(3)
    start(engine, kind)
    take(engine, 0)
    engine.start(round := Round(kind, 3, [b"k"], [b"t"], 1000, 0b001), T0)
    assert round.ended
    assert sent(engine) == [expected]


@pytest.mark.parametrize(
    ("forbidden", "first", "later"),
    [
        (None, ["extend!", "extend"], ["extend", "extend"]),
        (b"EVALSHA", ["extend!", "extend!"], ["extend!", "extend!"]),
        (b"EVAL", ["load extend", "extend", "extend"], ["extend", "extend"]),
    ],
)
def test_locks_are_acquired_and_extended_without_a_forbidden_command(forbidden, first, later):
    engine = engine_without(forbidden)
    steps = (ACQUIRE, ["SET", "SET"], OK), (EXTEND, first, OURS), (EXTEND, later, OURS)
    for kind, expected, reply in steps:
        engine.start(round := many(kind, 1, 2, 1000), T0)
        assert sent(engine) == expected
        receive(engine, 0, LOADED * expected.count("load extend") + reply, T0)
        assert not round.ended
        receive(engine, 0, reply, T0)
        assert list(round.verdicts()) == [YES, YES]
        assert engine.topology.nodes[0].in_flight == 0


@pytest.mark.parametrize(
    ("forbidden", "is_standalone", "expected"),
    [
        (None, True, ["extend!", "extend"]),
        (None, False, ["extend!", "extend!"]),  # a proxy may pass them to different servers
        (b"EVALSHA", False, ["extend!", "extend!"]),
        (b"EVAL", False, ["load extend", "extend", "extend"]),
    ],
)
def test_each_pass_of_the_native_renewer_sends_its_script_again(forbidden, is_standalone, expected):
    engine = engine_without(forbidden, info("run") if is_standalone else NO_INFO)
    renewer, handles = leases(engine, b"a", b"b")
    for now in T0, T0 + 300 * MS:
        renewer.renew_due(now)
        assert sent(engine) == expected
        receive(engine, 0, LOADED * expected.count("load extend") + 2 * OURS, now)
        assert [handle.until_ns(1) for handle in handles] == [now + 900 * MS] * 2
        assert engine.topology.nodes[0].in_flight == 0


def test_a_pass_that_renews_two_kinds_of_lock_sends_both_scripts():
    engine = ready_engine()
    renewer, handles = leases(engine, b"writer", b"reader")
    handles[1].renew_with(SHARE_EXTEND)
    renewer.renew_due(T0)
    assert sorted(sent(engine)) == ["extend!", "share extend!"]


# -- after NOSCRIPT --------------------------------------------------------------------------------


@pytest.mark.parametrize(("reply", "expected"), [(NOSCRIPT, "extend!"), (NOPERM, "extend")])
def test_an_extension_carries_the_script_that_a_native_renewal_has_missed(reply, expected):
    engine = ready_engine()
    renewer, _handles = leases(engine, b"t")
    renewer.renew_due(T0)
    take(engine, 0)
    receive(engine, 0, reply, T0)
    start(engine, EXTEND)
    assert sent(engine) == [expected]


def test_the_last_resend_carries_the_script_even_if_another_command_has_just_sent_it():
    engine = ready_engine()
    rounds = [start(engine, OWNED, key) for key in (b"a", b"b")]
    take(engine, 0)
    for expected in ["look!", "look"], ["look!", "look"], ["look!", "look!"]:
        receive(engine, 0, 2 * NOSCRIPT, T0)
        assert sent(engine) == expected
    receive(engine, 0, NOSCRIPT + OURS, T0)
    assert sent(engine) == []
    assert [round.verdict() for round in rounds] == [NO_QUORUM, YES]


def test_an_evicted_script_is_loaded_again_if_eval_is_forbidden():
    engine = engine_without(b"EVAL")
    round = start(engine, EXTEND)
    take(engine, 0)
    receive(engine, 0, LOADED + NOSCRIPT, T0)
    assert sent(engine) == ["load extend", "extend"]
    receive(engine, 0, LOADED + OURS, T0)
    assert round.verdict() == YES


@pytest.mark.parametrize(("withdrawn", "expected"), [(False, ["release!"]), (True, [])])
def test_a_delete_is_not_resent_once_its_token_may_be_in_use_again(withdrawn, expected):
    engine = ready_engine()
    round = start(engine, RELEASE)
    take(engine, 0)
    engine.finish(round)
    round.withdrawn = withdrawn
    receive(engine, 0, NOSCRIPT, T0)
    assert sent(engine) == expected


@pytest.mark.parametrize(
    ("kind", "key", "token", "is_resent"),
    [
        (EXTEND, b"k", b"t", False),
        (RELEASE, b"k", b"t", False),
        (OWNED, b"k", b"t", True),
        (EXTEND, b"other", b"t", True),
        (EXTEND, b"k", b"other", True),
    ],
)
@pytest.mark.parametrize("position", [0, 1, 2])
def test_an_extension_is_not_resent_behind_a_later_write_for_its_lock(
    kind, key, token, is_resent, position
):
    engine = ready_engine()
    start(engine, EXTEND)
    keys, tokens = [b"x", b"y", b"z"], [b"1", b"2", b"3"]
    keys[position], tokens[position] = key, token
    engine.start(Round(kind, 1, keys, tokens, 5000), T0)
    take(engine, 0)
    receive(engine, 0, NOSCRIPT, T0)
    assert sent(engine) == ["extend!"] * is_resent


@pytest.mark.parametrize(
    ("token", "renewed", "is_resent"),
    [
        (b"token", b"token", False),
        (b"token", b"Token", True),
        (b"token", b"tokeN", True),
        (b"token" * 100, b"token", True),
    ],
    ids=["its own", "another first byte", "another last byte", "a shorter token"],
)
def test_an_extension_is_not_resent_behind_a_native_renewal_of_its_lock(token, renewed, is_resent):
    engine = ready_engine()
    start(engine, EXTEND, token=token)
    renewer, _handles = leases(engine, renewed)
    renewer.renew_due(T0)
    take(engine, 0)
    receive(engine, 0, NOSCRIPT, T0)
    assert sent(engine) == ["extend"] * is_resent  # the renewal has carried the script


def test_an_extension_is_not_resent_behind_more_native_renewals_than_can_be_searched():
    engine = ready_engine()
    start(engine, EXTEND)
    renewer, _handles = leases(engine, *[b"%d" % number for number in range(4097)], b"t")
    for _ in range(5):
        renewer.renew_due(T0)
    take(engine, 0)
    receive(engine, 0, NOSCRIPT, T0)
    assert sent(engine) == []
