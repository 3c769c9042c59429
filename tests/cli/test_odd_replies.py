"""A server that answers one command in another form fails alone, whatever the command line asks."""

import hiredis
import pytest
from support.command_line import cli
from support.helpers import HOUR

from redlock_fast._protocol.scripts import RUN_KEY

__all__ = ["cli"]  # marks the imported fixture as used

pytestmark = pytest.mark.extra

# Each is the result of a Lua script, which the server runs in place of the command.
FORMS = (
    *("{ok = 'OK'}", "7", "false", "{}", "{7}", "{'a'}", "{{7}, {7}}", "{'0', {7}}"),
    "{string.rep('9', 400), '0'}",
)
# The findings that say that something is not known of a server.
UNKNOWN = {"not-checked", "eviction-unknown"}


@pytest.fixture
def servers(make_local_masters):
    servers = make_local_masters(3, args=["--maxmemory", "256mb"])
    for server in servers:
        server.command("SET", "lock:job", "ab" * 20, "PX", HOUR)
    return servers


@pytest.fixture
def odd(servers, make_proxy):
    """Returns the servers' URLs. The first one answers the command with the form."""
    proxy = make_proxy(servers[0])

    def urls(command, form):
        def change(data):
            reader = hiredis.Reader()
            reader.feed(data)
            stub = "EVAL", f"return {form}", 0
            sent = (
                stub if w[0] == command.encode() else tuple(w) for w in iter(reader.gets, False)
            )
            return b"".join(map(hiredis.pack_command, sent))

        proxy.up.change = change
        return [proxy.url, *servers.urls[1:]]

    return urls


@pytest.mark.parametrize("command", ["SLOWLOG", "CONFIG", "MGET", "PUBSUB", "ACL", "INFO", "TIME"])
def test_doctor_still_checks_the_others_and_invents_no_finding(cli, servers, odd, command):
    servers[2].command("CONFIG", "SET", "timeout", 300)
    for form in FORMS:
        _, found, _ = cli(odd(command, form), "doctor", "--json", "--ignore=persistence")
        known = [(row["check"], row["masters"]) for row in found if row["check"] not in UNKNOWN]
        if command == "INFO":  # the lock client needs this reply too
            known = [row for row in known if row[0] != "no-locks"]
        assert known == [("idle-timeout", [servers[2].address])], form
        assert servers[1].address not in str(found)


@pytest.mark.parametrize(
    ("command", "subject"),
    [
        ("SLOWLOG", "slow commands"),
        ("CONFIG", "fsync policy, protected mode, idle timeout"),
        ("MGET", "the quarantine of other clients"),
        ("PUBSUB", "Sentinels"),
    ],
)
def test_doctor_says_what_it_could_not_check(cli, odd, command, subject):
    status, found, _ = cli(odd(command, FORMS[0]), "doctor", "--json", "--ignore=persistence")
    assert (status, [row["found"] for row in found]) == (0, [f"not checked: {subject}"])


def test_doctor_with_a_quarantine_outlasts_odd_markers(cli, servers, odd):
    for server in servers:
        server.command("SET", RUN_KEY, "abc 60000")
    for form in (*FORMS, "{'abc 60000'}"):
        status, found, _ = cli(odd("MGET", form), "doctor", "--json", file="quarantine = true")
        assert (status, servers[1].address in str(found)) == (1, True), form


@pytest.mark.parametrize("command", ["SCAN", "PTTL", "TYPE", "GETRANGE", "GET", "EVAL"])
def test_status_and_list_go_by_the_others(cli, odd, command):
    for form in FORMS:
        urls = odd(command, form)
        status, found, _ = cli(urls, "status", "lock:job", "--json")
        assert (status, found["token"]) == (0, "ababab"), form
        status, found, _ = cli(urls, "list", "--json")
        assert (status, [lock["name"] for lock in found["locks"]]) == (0, ["lock:job"]), form


@pytest.mark.parametrize("command", ["PTTL", "GET", "INFO", "PING"])
def test_masters_goes_by_the_others(cli, odd, command):
    for form in FORMS:
        status, rows, _ = cli(odd(command, form), "masters", "--json")
        assert (status, [row["outcome"] for row in rows[1:]]) == (0, ["ready", "ready"]), form
