"""`doctor` reports the default user's rights exactly if a restart of that server loses a lock."""

import re
from contextlib import ExitStack, suppress
from functools import partial
from types import SimpleNamespace

import pytest
import redis
from support.command_line import cli
from support.helpers import eventually
from support.redis_7_0 import chosen_or_redis_7_0, redis_7_0
from tools.servers.run import version_of

from redlock_fast import LockLost, Redlock
from redlock_fast._cli.commands.doctor.checks.aof import depends_on_default_user
from redlock_fast.testing import LocalMasters

__all__ = ["cli"]

pytestmark = [pytest.mark.extra, pytest.mark.versions, pytest.mark.linux("a download of Redis 7.0")]

SETTINGS = "--appendonly yes --appendfsync always --maxmemory 256mb"


@pytest.fixture
def start(tmp_path):
    """Starts a server whose default user has these rules. Returns it, and its admin's URL."""

    def start(default, *args, program=None):
        users = tmp_path / "users.acl"
        users.write_text(
            f"user default {default}\n"
            "user admin on >tulip ~* &* +@all\n"
            "user app on >tulip ~* &* +@all -acl\n"
        )
        args = [*SETTINGS.split(), "--aclfile", str(users), *args]
        program = program or chosen_or_redis_7_0()
        (server,) = stack.enter_context(LocalMasters(1, server=program, args=args))
        return server, server.url.replace("//", "//admin:tulip@")

    with ExitStack() as stack:
        yield start


@pytest.fixture
def start_7(start):
    """Like `start`, for rules that Redis 6.2 rejects: selectors, `%R~` and denied subcommands."""
    is_too_old = version_of(chosen_or_redis_7_0()).startswith("6.")
    return partial(start, program=redis_7_0()) if is_too_old else start


def findings(cli, url, *words, file=""):
    return {row["check"]: row for row in cli([url], "doctor", "--json", *words, file=file)[1]}


def restart_loses_a_read_lock(server, url):
    """Whether the key or its ttl is gone. A script writes both, so they are a MULTI block."""
    with Redlock(url) as client, suppress(LockLost), client.read_lock("lock:prices", ttl=60_000):
        server.kill()
        server.restart(keep_data=True)
        with redis.Redis.from_url(url) as admin:
            eventually(lambda: not admin.info("persistence")["loading"])
            is_lost = admin.pttl("lock:prices") < 0
    return is_lost


@pytest.mark.parametrize(
    "default",
    [
        "off",
        "on >tulip ~* +@read",
        "off ~* +@all -pexpireat",
        "off ~other:* +@all",
        "off ~lock:* +@all",
        "off ~* &* +@all",
    ],
)
def test_the_danger_is_reported_exactly_if_a_restart_loses_a_lock(cli, start, default):
    server, url = start(default)
    found = findings(cli, url, "--prefix", "lock:")
    dangers = [check for check, row in found.items() if row["severity"] == "danger"]
    assert dangers == ["aof-replay"] * restart_loses_a_read_lock(server, url)
    assert "not-checked" not in found


@pytest.mark.parametrize(
    ("default", "check"),
    [
        ("off ~app:* +@all", "aof-prefix"),
        ("on >tulip %R~* %W~app:* +@all", "aof-prefix"),
        ("off (~app:* +@all)", "aof-prefix"),
        ("off ~other:* +@read (~app:* +@write +@transaction)", "aof-prefix"),
        ("off ~[a-c]p[^x]\\:* +@all", "aof-prefix"),
        ("off +@all (~app:* +@read)", "aof-replay"),
        ("off +@all (~app:* +set +del)", "aof-replay"),
        ("off +@all &app~*", "aof-replay"),
        ("off +@all %R~app~*", "aof-replay"),
        ("off ~app:* +@all -pexpireat", "aof-replay"),
        ("off +@all", "aof-replay"),
        ("off %R~* +@all", "aof-replay"),
        ("off", "aof-replay"),
    ],
)
def test_without_a_prefix_it_is_a_danger_only_if_no_name_is_safe(cli, start_7, default, check):
    is_affected = "aof-replay" in findings(cli, start_7("off")[1])
    _, url = start_7(default)
    found = findings(cli, url)
    assert found.keys() == {"one-server", *[check] * is_affected}
    if is_affected and check == "aof-prefix":
        assert found[check]["severity"] == "note"
        assert "--prefix" in found[check]["remedy"]
        assert findings(cli, url, "--prefix", "app:").keys() == {"one-server"}
        assert "aof-replay" in findings(cli, url, "--prefix", "lock:")


def test_the_danger_stays_if_the_default_users_rules_cannot_be_read(cli, start_7):
    _, url = start_7("off +@all")
    is_affected = "aof-replay" in findings(cli, url)
    with redis.from_url(url) as admin:
        admin.execute_command("ACL", "SETUSER", admin.acl_whoami(), "-acl|getuser")
    found = findings(cli, url)
    assert found.keys() & {"aof-replay", "aof-prefix"} == {*["aof-replay"] * is_affected}
    assert not is_affected or "--prefix" in found["aof-replay"]["remedy"]


@pytest.mark.parametrize(
    "fixed", [(7, 2, 15), (8, 0, 11), (8, 1, 10), (9, 0, 6), (9, 1, 2)], ids=str
)
def test_each_branch_of_valkey_is_affected_until_its_fix(fixed):
    def is_affected(major, minor, patch):
        info = {"aof_enabled": 1, "valkey_version": f"{major}.{minor}.{patch}"}
        return depends_on_default_user(SimpleNamespace(info=info, settings={"quarantine": False}))

    assert is_affected(*fixed[:2], 0)
    assert is_affected(*fixed[:2], fixed[2] - 1)
    assert not is_affected(*fixed)


def test_a_server_that_hides_its_acl_gets_a_note_instead(cli, start):
    _, url = start("off")
    is_affected = "aof-replay" in findings(cli, url)
    found = findings(cli, url.replace("admin", "app"))
    assert found.keys() == {"one-server", *["not-checked"] * is_affected}
    assert ("the default user's rights" in str(found)) == is_affected


def test_the_rights_do_not_matter_without_an_aof_or_with_a_quarantine(cli, start):
    assert "aof-replay" not in findings(cli, start("off", "--appendonly", "no")[1])
    assert "aof-replay" not in findings(cli, start("off")[1], file="quarantine = true")


def test_the_advice_for_a_server_without_a_password_keeps_its_locks(cli, start):
    # The "-" lets the server skip 192.0.2.1, which this machine lacks. It listens only on loopback.
    exposed = "--protected-mode", "no", "--bind", "127.0.0.1", "-192.0.2.1"
    _, url = start("on nopass ~* &* +@all", *exposed)
    (rules,) = re.findall("with the rules (.*);", findings(cli, url)["no-password"]["remedy"])
    server, url = start(rules, *exposed)
    assert findings(cli, url).keys() == {"one-server"}
    assert not restart_loses_a_read_lock(server, url)
