"""The Lua scripts are constants, and their hashes are right. (Integration tests run them.)"""

from __future__ import annotations

import hashlib
import re

import pytest
from support.world import SCRIPTS as ALL

from redlock_fast._protocol import lease_set, scripts

PLAIN = {name: ALL[name] for name in ("release", "extend", "look")}  # of clients without quarantine
each = pytest.mark.parametrize("script", ALL.values(), ids=ALL)
each_plain = pytest.mark.parametrize("script", PLAIN.values(), ids=PLAIN)


@each
def test_the_hash_is_the_sha1_of_the_text(script: scripts.Script) -> None:
    assert type(script.text) is bytes
    assert type(script.sha) is bytes
    assert script.sha == hashlib.sha1(script.text).hexdigest().encode()
    assert re.fullmatch(rb"[0-9a-f]{40}", script.sha)


@pytest.mark.case("C157")
def test_c157_texts_are_constants() -> None:
    """Pinned, so that a change is meant: every text stays in the masters' caches for ever."""
    assert {name: script.sha.decode() for name, script in ALL.items()} == {
        "release": "b62440e76aebae528b17532de43792e528ae29c0",
        "extend": "82d3eb59e55c7cce63c5badbe8ac3d0e7ba6a15a",
        "look": "126feaa2e3f8c4ce3aef26f107d0efd86612c398",
        "release many": "5e617fad81dc217e2b9aa0371fc3d19341348658",
        "extend many": "97b7fff006e984b6bce4d9f9a3ceba6049887e03",
        "guarded extend many": "f98f6c8527b8ca5687623f392b54a323648ddca7",
        "greet": "8344dfaee87bd70367d4454a1b2f3ad51bba306d",
        "guarded set": "a20daecb3d88e223f602f862203af30725a8c816",
        "guarded extend": "b57284ac78326489b15fe6d43536649a7b3db519",
        "guarded look": "c4fb717b4aea14b1e454d019a9b332ed62ce892d",
        "counted set": "74da8a4cb10df5e30e2122a79441f828650ceb9c",
        "counted extend": "0025a159b61e3ebd156870ff3d3a072e6b1b4b7f",
        "raise": "993ba7fcf35a7bb250bf6ba479020807a34f4063",
        "seed": "c5c9b9c026d2ca6c8abbdf0bb2703282c1ce754c",
        "retoken": "56e24d5a709a295f94ad0c8d3fbc272f0d7687df",
        "counter": "3b5b1ea8e8e38d596db82eb93872e7e2eb80753d",
        "number": "9a8f9467632909ff064725b73126b32c17731ea0",
        "join": "be9de424cdc8a98e0cac068a4861f3f6ca6b9d5e",
        "leave": "c00a6ba75e5b2fb7a1d35bd73c406aebe3750c1d",
        "share": "8a2000ec2f723f8445cfb6d6f8bff5d7a2002e6f",
        "share extend": "a534004a31d035a38634071cdc4ec79886b7504f",
        "share look": "019c34db5376084a615770acea37ea99ce1563f6",
        "share release": "27ad1db59f888415f41ef2f3e19bdeb09fbc5a63",
        "guarded share": "a7f83dd2e006db170ed372baa5d15aae02bbe3ea",
        "guarded share extend": "0ace9a6ce260145b4b7455299f4fbeb6c319783f",
        "guarded share look": "fd49b498f2d75848b7e7aafb1acfc7281ba22165",
    }


@pytest.mark.case("C58")
@each_plain
def test_c58_only_keys_1_is_touched(script: scripts.Script) -> None:
    text = script.text.decode("ascii")
    calls = re.findall(r"redis\.p?call\((.*?)\)", text)
    assert calls
    for call in calls:
        # (A channel is no key.)
        assert call.split(", ")[1] == "KEYS[1]" or call.startswith(("'publish', ", "'pubsub', "))
    assert set(re.findall(r"KEYS\[.\]", text)) == {"KEYS[1]"}


@pytest.mark.case("C81")
@each_plain
def test_c81_the_comparison_is_done_on_the_server(script: scripts.Script) -> None:
    lines = script.text.decode("ascii").replace(scripts.PUBLISH, "").split("\n")
    returned = {
        line.rpartition("return ")[2].removesuffix(" end") for line in lines if "return" in line
    }
    assert "held == ARGV[1]" in script.text.decode()
    assert returned <= {
        "-1",
        "0",
        "1",
        "reply + 4 * (refused + blind)",
        "held",  # an error, checked to be a table
        "redis.call('pexpire', KEYS[1], ARGV[2])",
    }


@each_plain
def test_least_permission(script: scripts.Script) -> None:
    """Rule 10: +get +del +pexpire. All else is optional, so it is called by `pcall`."""
    commands = set(re.findall(r"redis\.p?call\('(\w+)'", script.text.decode()))
    assert commands - {"publish", "pubsub"} <= {"get", "del", "pexpire"}
    assert "redis.call('pub" not in script.text.decode()
    if script is scripts.LOOK:
        assert commands == {"get"}


def test_all_differ_and_are_tested() -> None:
    assert len({script.sha for script in ALL.values()}) == len(ALL)
    values = [*vars(scripts).values(), *vars(lease_set).values()]
    found = [value for value in values if isinstance(value, scripts.Script)]
    assert sorted(found) == sorted(ALL.values())


@pytest.mark.parametrize("name", ["extend", "look"])
def test_a_guarded_script_goes_on_as_the_plain_one(name: str) -> None:
    assert ALL[f"guarded {name}"].text.endswith(b"\n" + PLAIN[name].text)
