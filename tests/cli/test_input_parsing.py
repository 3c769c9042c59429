"""The command line accepts common spellings of its input, and explains what it rejects."""

import os
import re
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest
from support.helpers import HOUR, PATIENT

from redlock_fast.__main__ import COMMANDS, main, parser
from redlock_fast._cli.durations import milliseconds
from redlock_fast._cli.settings import client_settings

A, B = "redis://127.0.0.1:1", "redis://127.0.0.1:2"  # parsed, but never connected to
FILE = f'masters = ["{A}", "{B}"]\nmaster_timeout = 100\nquarantine = true\nretries = 2\n'


@pytest.fixture
def settings(monkeypatch, tmp_path):
    def read(*flags, variable="", file=b""):
        path = tmp_path / "locks.toml"
        path.write_bytes(file.encode() if isinstance(file, str) else file)
        monkeypatch.setenv("REDLOCK_MASTERS", variable)
        return client_settings(parser().parse_args(["masters", "--config", str(path), *flags]))

    return read


@pytest.fixture
def command(monkeypatch, capfd, make_local_masters, tmp_path):
    """A function that runs `redlock-fast` in this process, against the server `command.masters`.

    It returns the exit status, stdout and stderr.
    """

    def run(*words):
        monkeypatch.setattr(sys, "argv", ["redlock-fast", *map(str, words)])
        try:
            status = main()
        except SystemExit as error:
            status = error.code
        return status, *capfd.readouterr()

    run.masters = make_local_masters(1)
    path = tmp_path / "patient.toml"
    path.write_text(f"master_timeout = {PATIENT}")
    monkeypatch.setenv("REDLOCK_MASTERS", run.masters.urls[0])
    monkeypatch.setenv("REDLOCK_CONFIG", f'"{path}"\r')
    return run


@pytest.mark.parametrize(
    ("ms", "texts"),
    [
        (0, ["0", "0s"]),
        (500, ["500ms", ".5s", "0.5 sec"]),
        (30_000, ["30s", "30 s", "30S", "30\xa0seconds", '"30s"\r']),
        (90_000, ["1m30s", "1 min 30 s", "1.5m"]),
        (5_400_000, ["1.5h", "1H30M"]),
    ],
)
def test_common_spellings_of_a_duration_are_parsed_to_the_same_milliseconds(ms, texts):
    assert {milliseconds(text) for text in texts} == {ms}


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        *((text, "with its unit") for text in ("", "30", "1m30", "-1s", "1 month", "1 500ms")),
        ("1,500s", "comma"),
        ("1s500m", "largest first"),
        ("0.5ms", "whole number"),
    ],
)
def test_an_ambiguous_duration_raises_value_error_with_the_reason(text, cause):
    with pytest.raises(ValueError, match=cause):
        milliseconds(text)


@pytest.mark.parametrize(
    "text",
    [
        *(f"{A}{separator}{B}" for separator in (" ", ",", ", ", " , ", "\r\n", "\xa0")),
        *(f",{A},{B}", f"{A},,{B}", f'[\n "{A}",\n "{B}",\n]', ",127.0.0.1:1,127.0.0.1:2"),
        *(f"{A},{B},", f"\ufeff{A} {B}\n", f"{A},{B}".upper()),
        *(f'"{A} {B}"', f"'{A}' '{B}'", f'["{A}", "{B}"]', f"“{A}”, “{B}”"),
        *("127.0.0.1:1,127.0.0.1:2", "127.0.0.1:1, 127.0.0.1:2", f"{A} 127.0.0.1:2"),
    ],
)
def test_server_lists_with_any_common_separator_or_quoting_are_parsed_alike(settings, text):
    assert settings(variable=text) == {"masters": [A, B]}
    assert settings("--master", text) == {"masters": [A, B]}
    assert settings(file=f"masters = '''{text} '''") == {"masters": [A, B]}


@pytest.mark.parametrize(
    "text",
    [
        *(f",,{A}", f",{A},", f"{A},,", f"{A},,,{B}", f"{A},,{B},", f"{A},\n,\n,\n{B}"),
        *(", , 127.0.0.1:1", f'",,{A}"', f'"{A}",,', f'["{A},", "{B},"]'),
        *(f"{A}?client_name=cron,,", f"{A}?decode_responses=true, ,"),
    ],
)
def test_a_list_of_servers_with_several_empty_items_is_refused(settings, text):
    with pytest.raises(ValueError, match=r"^REDLOCK_MASTERS: .*several empty items"):
        settings(variable=text)
    with pytest.raises(ValueError, match=r"^--master: .*several empty items"):
        settings("--master", text)
    with pytest.raises(ValueError, match=r"^--config .*several empty items"):
        settings(file=f"masters = '''{text} '''")


def test_empty_items_are_counted_across_the_parts_of_a_list(settings):
    with pytest.raises(ValueError, match="several empty items"):
        settings("--master", f"{A},", "--master", f",{B}")
    with pytest.raises(ValueError, match="several empty items"):
        settings(file=f'masters = ["{A},", ",{B}"]')


def test_a_list_of_only_empty_items_leaves_the_servers_to_the_file(settings):
    assert settings(variable=",,", file=FILE)["masters"] == [A, B]


def test_a_comma_after_a_urls_query_string_separates_the_next_server(settings):
    urls = [f"{url}?client_name=cron" for url in (A, B)]
    assert settings(variable=",".join(urls)) == {"masters": urls}
    with pytest.raises(ValueError, match="REDLOCK_MASTERS: "):
        settings(variable=f"{urls[0]},127.0.0.1:2")


@pytest.mark.parametrize(
    "url",
    [
        "redis://:Blue,\xa0'Horse' 1@127.0.0.1:1",
        f"{A}?password=Blue, Horse",
        f"{A}?password=a\xa0b,",
        f"{A}?password=a,,",
        "redis://:a,,,b@127.0.0.1:1",
    ],
)
def test_passwords_with_commas_spaces_or_quotes_in_a_config_file_are_preserved(settings, url):
    assert settings(file=f'masters =\xa0["{url}"]') == {"masters": [url]}


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (f'"{A}', "quotes"),
        (f"{A}?password=blue horse", "space"),
        ("redis://:blue horse@127.0.0.1:1", "space"),
        (f"{A},{A}", "one vote"),
    ],
)
def test_an_error_in_redlock_masters_names_the_variable_and_hides_the_password(
    settings, text, cause
):
    with pytest.raises(ValueError, match=f"^REDLOCK_MASTERS: .*{cause}") as error:
        settings(variable=text)
    assert "horse" not in str(error.value)


def test_a_warning_is_printed_if_the_environment_overrides_the_config_files_masters(
    settings, capfd
):
    settings(variable=f"{B}/0 {A}", file=FILE)
    settings("--master", A, file=FILE)
    assert capfd.readouterr().err == ""
    assert settings(variable=A, file=FILE)["masters"] == [A]
    assert "REDLOCK_MASTERS overrides the different masters of --config" in capfd.readouterr().err


@pytest.mark.parametrize(
    "file",
    [
        *(FILE.encode(encoding) for encoding in ("utf-8", "utf-8-sig", "utf-16")),
        *(FILE.replace("100", text) for text in ('"100ms"', '"0.1 s"', '"100"')),
        FILE.replace("\n", "\r\n").replace(" ", "\xa0"),
        FILE.replace("master_timeout", "MASTER-TIMEOUT").replace("redis://", ""),
        FILE.replace("true", '"Yes"').replace("= 2", '= "2"'),
    ],
)
def test_config_files_in_different_encodings_and_spellings_give_the_same_settings(settings, file):
    clean = {"masters": [A, B], "master_timeout": 100, "quarantine": True, "retries": 2}
    assert settings(file=file) == clean


@pytest.mark.parametrize(
    ("file", "cause"),
    [
        (FILE.replace("100", "100ms"), "line 2.*in quotes"),
        (FILE.replace("100", "1.0"), "master_timeout: expected whole milliseconds"),
        (FILE.replace("100", "0"), "master_timeout: expected at least 1 ms"),
        (FILE.replace("true", "True"), "line 3.*lower case"),
        (FILE.replace('"', "”"), "typographic quotes"),
        (FILE.replace("masters", "master"), "did you mean masters"),
        (FILE.replace(B, ""), "URL is empty"),
        (f"```toml\n{FILE}```", "Markdown"),
        (FILE + 'ttl = "10s"', "run NAME --ttl"),
        (FILE + "max_hold = 1", "argument of lock"),
        (FILE + 'owner = "web\xa01"', r"owner: .* U\+00A0"),
        (FILE + '"redis://:pw@127.0.0.1:1" = 1', r"no setting \*\*\*$"),
        (FILE + "RETRIES = 1", "set twice"),
        ("[redlock]\n" + FILE, "table header"),
        pytest.param(FILE + f'retry_delay = "{"1" * 1_100_000}s"', "is too long", id="huge number"),
        pytest.param(FILE + f"owner = {'[' * 5000}{']' * 5000}", "too deeply", id="deep nesting"),
        pytest.param(FILE + 'owner = "' + '\\"' * 100_000, "invalid TOML", id="unclosed string"),
        pytest.param(FILE + '\\"""\n' * 100_000, "invalid TOML", id="unclosed multi-line strings"),
        (FILE.encode() + b"# caf\xe9", "line 5.*UTF-8"),
    ],
)
def test_an_error_in_a_config_file_names_the_file_and_the_cause(settings, file, cause):
    with pytest.raises(ValueError, match=f"^--config .*locks.toml: .*{cause}"):
        settings(file=file)


def test_the_owner_setting_is_parsed_as_a_boolean_or_a_string(settings):
    for text, owner in {
        "true": True,
        '"True"': True,
        '"no"': False,
        '"1"': "1",
        '"a b"': "a b",
    }.items():
        assert settings(file=f"{FILE}owner = {text}")["owner"] == owner


@pytest.mark.parametrize(
    ("line", "usage", "message"),
    [
        ("", "[-h]", "run, status, list"),
        ("--master 127.0.0.1:1 status job", "[-h]", "its options after it"),
        ("-a hunter2 status job", "[-h]", "its options after it"),
        ("status job --password hunter2", "status", "no option --password\n"),
        ("status job -ahunter2", "status", "no option -a\n"),
        ("status job hunter2", "status", "too many arguments"),
        ("run job ls -d /", "run NAME", "no option -d\n"),
        ("run job --timeout 3s -- true", "run NAME", "no option --timeout\n"),
        ("bench --p=hunter2", "bench", "--p could match --pairs, --prefix"),
        ("release job --token hunter2", "release", "redis-cli GET KEY | "),
    ],
)
def test_a_usage_error_shows_the_subcommands_usage_and_no_argument_value(
    command, line, usage, message
):
    status, _, errors = command(*line.split())
    assert status == 64
    assert errors.startswith(f"usage: redlock-fast {usage}")
    assert message in errors
    assert "hunter2" not in errors


@pytest.mark.extra
@pytest.mark.parametrize(
    "url",
    [
        "redis://:hunter2@127.0.0.1:1",
        "redis://app:a'\"1,2 \n@hunter2@127.0.0.1:1",
        "127.0.0.1:1/0?password=hunter2",
        "app:hunter2@127.0.0.1:1/0",
    ],
)
def test_a_misplaced_url_exits_64_without_showing_its_password(command, monkeypatch, url):
    required = {"status": ["job"], "release": ["job"], "bench": ["--pairs=1"]}
    uses = [[url], [f"--url={url}", "masters"], [f"--version={url}"]]
    for name in COMMANDS:
        start = [name, *required.get(name, [])]
        flags = set(re.findall(r"^  (--[a-z-]+)", command(name, "--help")[1], re.MULTILINE))
        assert "--config" in flags
        uses.append([*start, url])
        # --prefix is left out because it accepts any text, including a URL.
        for flag in sorted(flags - {"--prefix"} | {"--url", "--t"}):
            uses += [[*start, flag, url], [*start, f"{flag}={url}"]]
    for words in uses:
        status, out, errors = command(*words)
        assert (status, "hunter2" in out + errors) == (64, False), words
    monkeypatch.setenv("REDLOCK_CONFIG", url)
    assert "REDLOCK_CONFIG=***: " in command("masters")[2]


@pytest.mark.parametrize("words", [["status", "job"], ["list"]], ids=" ".join)
@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("redis://:hunter2@{}", "WRONGPASS invalid username-password pair"),
        ("redis://{}", "NOAUTH Authentication required"),
        ("redis://:tulip@{}/99", "ERR DB index is out of range"),
    ],
)
def test_a_refused_login_exits_69_with_the_cause(
    command, make_local_masters, monkeypatch, words, url, cause
):
    (master,) = make_local_masters(1, password="tulip")
    monkeypatch.setenv("REDLOCK_MASTERS", url.format(master.address))
    status, out, errors = command(*words)
    assert status == 69
    assert cause in out + errors


@pytest.mark.extra
def test_status_explains_tls_mistakes(command, make_tls_front):
    front = make_tls_front(command.masters[0])
    # This listener never replies, like a Redis server without TLS that receives a ClientHello.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        for url, cause in {
            f"rediss://127.0.0.1:{silent.getsockname()[1]}": "use redis://",
            f"redis://localhost:{front.port}": "use rediss://",
            f"rediss://localhost:{front.port}": "ssl_ca_certs",
        }.items():
            assert cause in command("status", "job", "--master", url)[1]


def test_an_invalid_lock_name_or_prefix_exits_64_with_the_reason(command):
    for name, cause in ("", "empty"), ("caf\udce9", "UTF-8"), ("x" * 65537, "too long"):
        uses = [("run", name)]
        if cause != "UTF-8":
            uses += [("status", name), ("release", name, "--token-fd=0")]
        uses += [
            (verb, "--prefix", name) for verb in ("doctor", "masters", "bench", "list") if name
        ]
        for words in uses:
            status, out, errors = command(*words)
            assert (status, out) == (64, "")
            assert cause in errors


@pytest.mark.skipif(sys.platform == "win32", reason="its sockets and terminals have no descriptors")
@pytest.mark.parametrize("kind", ["file", "pipe", "socket", "terminal"])
def test_release_reads_the_token_from_a_file_pipe_socket_or_terminal(command, tmp_path, kind):
    token = "ab" * 20
    command.masters[0].command("SET", "job", token, "PX", HOUR)
    reader, writer = {
        "file": lambda: [os.open(tmp_path / "token", os.O_RDWR | os.O_CREAT)] * 2,
        "pipe": os.pipe,
        "socket": lambda: [end.detach() for end in socket.socketpair()],
        "terminal": lambda: os.openpty()[::-1],
    }[kind]()
    with ExitStack() as stack:
        for descriptor in {reader, writer}:
            stack.callback(os.close, descriptor)
        os.set_blocking(reader, False)
        # The write end stays open, so `release` must not wait for EOF.
        os.write(writer, f"\ufeff{token}\r\n".encode())
        assert command("release", "job", "--token-fd", reader)[0] == 0
    assert not command.masters[0].command("EXISTS", "job")


def test_an_invalid_token_fd_exits_64_and_shows_the_number(command):
    for number in -1, 99_999, 2**70:
        status, _, errors = command("release", "job", f"--token-fd={number}")
        assert status == 64
        assert f"--token-fd {number}: " in errors


def test_run_on_macos_exits_64_and_says_that_it_needs_linux(command, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        status, _, errors = command("run", "job", "--", "true")
    assert (status, errors.count("\n")) == (64, 1)
    assert "run needs Linux" in errors


WITHOUT_POSIX = """
import os, signal, socket, sys
import redis, redlock_fast
for module in os, signal, socket:
    for name in "fork memfd_create SIGHUP SIGKILL SIGPIPE SIGRTMIN sigwaitinfo".split():
        vars(module).pop(name, None)
sys.modules.update(ctypes=None, resource=None)
from redlock_fast.__main__ import main
for words in "status a,release a --token-fd 0,masters,doctor,bench --pairs 9,enroll".split(","):
    sys.argv[1:] = words.split()
    print(main(), file=sys.stderr)
"""


@pytest.mark.extra
def test_commands_other_than_run_work_without_linux_calls_or_utf8_output(command):
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT_POSIX],
        input=b"ab" * 20,
        env={**os.environ, "PYTHONIOENCODING": "cp1252"},
        capture_output=True,
        check=True,
    )
    assert [int(line) for line in done.stderr.splitlines() if line.isdigit()] == [1, 1, 0, 1, 0, 0]
    assert b"####" in done.stdout
