"""How `status`, `list`, `masters` and `doctor` connect, and how they report a server's failure."""

import socket
import subprocess
import sys

import pytest
from support.command_line import cli
from support.fakes import PASS, RESET, SILENCE, resp
from support.helpers import HOUR, SLACK_MS, Stopwatch

from redlock_fast._cli.connections import LIMIT_S

__all__ = ["cli"]  # marks the imported fixture as used

TOKEN = "ab" * 20
SECRET = "tulip"
COMMANDS = ("status job", "list", "masters", "doctor")

IMPORTS = """
import sys
from redlock_fast.__main__ import main

url, *commands = sys.argv[1:]
for words in commands:
    name, *rest = words.split()
    sys.argv[1:] = name, "--master", url, *rest
    assert main() in (0, 1), words
print(*sys.modules, file=sys.stderr)
"""


def imported_by(url, *commands):
    program = [sys.executable, "-c", IMPORTS, url, *commands]
    done = subprocess.run(program, input=TOKEN, capture_output=True, text=True, timeout=40)
    assert done.returncode == 0, done.stderr
    return set(done.stderr.split())


def causes(cli, url):
    """Return why `status` and `list` got no answer from the only server."""
    status, found, _ = cli([url], "status", "job", "--json")
    assert (status, found["verdict"]) == (69, "no quorum")
    status, listed, _ = cli([url], "list", "--json")
    assert (status, listed["complete"]) == (69, False)
    return {found["masters"][0]["error"], listed["masters"][0]["error"]}


def resolve(monkeypatch, name, *ports):
    """Give a host name these loopback ports as its addresses. Without any, its lookup fails."""
    system = socket.getaddrinfo

    def getaddrinfo(host, port, *rest, **options):
        if host != name:
            return system(host, port, *rest, **options)
        if not ports:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", each)) for each in ports]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


def test_no_command_imports_redis_py(masters):
    others = "release job --token-fd 0", "bench --pairs 2", "enroll"
    modules = imported_by(masters[0].url, *COMMANDS, *others)
    assert "redlock_fast._cli.facts" in modules
    assert not modules & {"redis", "valkey"}


@pytest.mark.linux("run")
def test_run_imports_nothing_that_only_examines_servers(masters):
    modules = imported_by(masters[0].url, "run job -- true")
    assert "redlock_fast._cli.commands.run" in modules
    assert not modules & {"redis", "redlock_fast._cli.connections", "redlock_fast._cli.facts"}


@pytest.mark.parametrize(
    ("login", "database", "cause"),
    [
        ("", 0, "NOAUTH Authentication required"),
        (f":{SECRET}s@", 0, "AUTH was refused (WRONGPASS invalid username-password pair"),
        (f":{SECRET}@", 99, "SELECT was refused (ERR DB index is out of range)"),
    ],
)
def test_a_refused_login_is_named(cli, masters, login, database, cause):
    masters[0].command("CONFIG", "SET", "requirepass", SECRET)
    (found,) = causes(cli, f"redis://{login}{masters[0].address}/{database}")
    assert found.startswith(cause)


def test_status_and_list_read_the_database_of_the_url(cli, masters, make_client):
    url = f"redis://{masters[0].address}/3"
    assert make_client([url]).acquire("job", HOUR)
    assert [cli([each], "status", "job")[0] for each in (url, masters[0].url)] == [0, 1]
    assert cli([url], "list")[1].startswith("job: held")


@pytest.mark.parametrize(
    ("reply", "cause"),
    [
        (b"-LOADING Redis is loading the dataset in memory", "LOADING is loading the dataset"),
        (b"-ERR max number of clients reached", "MAXCLIENTS max number of clients"),
        (b"-DENIED Redis is running in protected mode", "DENIED protected mode"),
        (b"HTTP/1.1 400 Bad Request", "not a Redis reply"),
    ],
)
def test_a_server_that_refuses_every_command_is_described_in_known_phrases(
    cli, make_fake, reply, cause
):
    fake = make_fake(lambda *_: b"%s %s\r\n" % (reply, SECRET.encode()))
    (found,) = causes(cli, fake.url)
    assert found.startswith(cause)
    for words in COMMANDS:
        status, out, errors = cli([fake.url], *words.split())
        assert (status, SECRET in out + errors) == (69, False)


@pytest.mark.parametrize(
    ("command", "words", "shown"),
    [(b"SCAN", "list", "a reply has an unexpected form"), (b"TIME", "doctor", "all but a lock")],
)
def test_a_reply_that_cannot_be_parsed_is_not_quoted(cli, make_fake, command, words, shown):
    reply = b"*2\r\n+%s\r\n*0\r\n" % SECRET.encode()
    fake = make_fake(lambda sent, _: reply if sent[0] == command else PASS)
    _, out, errors = cli([fake.url], words)
    assert shown in out + errors
    assert SECRET not in out + errors


def test_a_reply_is_read_only_up_to_a_limit(cli, masters):
    masters[0].command("SETRANGE", "job", 17 << 20, "x")
    masters[0].command("ACL", "SETUSER", "reader", "on", f">{SECRET}", "~*", "+get")
    status, out, _ = cli([f"redis://reader:{SECRET}@{masters[0].address}"], "status", "job")
    assert (status, "a reply is too long" in out) == (69, True)


@pytest.mark.extra
@pytest.mark.timing
@pytest.mark.parametrize("words", ["status job", "list"])
def test_a_hung_server_delays_a_command_by_one_timeout(cli, masters, make_fake, words):
    masters[0].command("SET", "job", TOKEN, "PX", HOUR)
    masters[1].command("SET", "job", TOKEN, "PX", HOUR)
    hung = make_fake(lambda *_: SILENCE)
    with Stopwatch() as watch:
        status, out, errors = cli([*masters.urls[:2], hung.url], *words.split())
    assert (status, out[:9]) == (0, "job: held")
    assert "no reply within 2 s" in out + errors
    # `list` asks twice: it searches, and then reads the keys that any server has.
    assert watch.ms < (1 + (words == "list")) * LIMIT_S * 1000 + SLACK_MS


@pytest.mark.extra
@pytest.mark.timing
def test_a_reply_that_trickles_is_given_up(cli, masters, make_fake):
    masters[0].command("SET", "job", TOKEN, "PX", HOUR)
    masters[1].command("SET", "job", TOKEN, "PX", HOUR)
    slow = make_fake(lambda *_: [b"$1000\r\n", *[0.1, b"x"] * 1000])
    with Stopwatch() as watch:
        status, out, _ = cli([*masters.urls[:2], slow.url], "status", "job")
    assert (status, out[:9]) == (0, "job: held")
    assert "its reply arrives too slowly" in out
    assert watch.ms < 3 * LIMIT_S * 1000 + 200 + SLACK_MS


@pytest.mark.extra
@pytest.mark.timing
def test_a_large_reply_on_a_slow_link_is_read(cli, make_fake):
    reply = [b"$140000\r\n", *[0.1, b"x" * 2000] * 70, b"\r\n"]  # 7 s at 160 kbit/s
    slow = make_fake(lambda sent, _: reply if sent == [b"GET", b"job"] else PASS)
    assert cli([slow.url], "status", "job")[0] == 0


@pytest.mark.extra
def test_a_silent_tls_handshake_suggests_the_other_scheme(cli, certs):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        found = causes(cli, certs.url(silent.getsockname()[1]))
    assert found == {"no reply within 2 s; if the port has no TLS, use redis://"}


def test_a_closed_connection_gets_the_advice_that_fits_its_scheme(cli, make_fake, make_tls_front):
    fake = make_fake(lambda *_: RESET)
    for cause in causes(cli, fake.url):
        assert cause.endswith("; if the port needs TLS, use rediss://")
    (cause,) = causes(cli, make_tls_front(fake).url)
    assert cause.endswith("may have reached maxclients, or be down behind a proxy")


def test_a_server_with_the_wrong_certificate_gets_no_password(
    cli, make_fake, make_tls_front, certs
):
    fake = make_fake()
    url = make_tls_front(fake, identity=certs.other).url.replace("://", f"://:{SECRET}@")
    (cause,) = causes(cli, url)
    assert cause.startswith("the server's certificate was refused")
    assert not fake.received


def test_the_next_address_of_a_host_is_tried_only_if_one_cannot_be_reached(
    cli, masters, monkeypatch
):
    masters[0].command("CONFIG", "SET", "requirepass", SECRET)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        resolve(monkeypatch, "redis.example", port, masters[0].port, masters[1].port)
        assert cli([f"redis://:{SECRET}@redis.example"], "status", "job")[0] == 1
        (cause,) = causes(cli, "redis://:wrong@redis.example")
    assert "WRONGPASS" in cause


def test_a_host_name_that_a_server_announces_is_not_quoted(cli, make_fake, monkeypatch):
    name = f"{SECRET}.example"
    slots = resp([[0, 16383, [name, 6379, "a" * 40]]])
    fake = make_fake(lambda sent, _: slots if sent[:2] == [b"CLUSTER", b"SLOTS"] else PASS)
    resolve(monkeypatch, name)
    found = causes(cli, f"redis+cluster://127.0.0.1:{fake.port}")
    assert found == {"the host name cannot be looked up: Name or service not known"}
