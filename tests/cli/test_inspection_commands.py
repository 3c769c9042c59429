"""The commands `status`, `list`, `release` and `masters`, with owner labels and key prefixes."""

import json
import os
import re
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial

import pytest
from support.command_line import PROGRAM, call, cli, environment, line_of, start
from support.helpers import HOUR, are_clean, eventually

from redlock_fast import LockLost
from redlock_fast._protocol.scripts import MAX_ENTRIES
from redlock_fast.testing import LocalCluster, LocalSentinel

pytestmark = pytest.mark.extra

__all__ = ["call", "cli", "environment", "start"]  # marks the imported fixtures as used

linux = pytest.mark.skipif(sys.platform != "linux", reason="run needs Linux")
TOKEN = "ab" * 20
MINIMAL = ("+set", "+get", "+del", "+pexpire", "+eval", "+evalsha")


def labelled(owner, age_s=0, token=TOKEN):
    return f"{token} since={int((datetime.now(UTC).timestamp() - age_s) * 1000)} owner={owner}"


def on_all(masters, *words):
    for master in masters:
        master.command(*words)


def restricted(master, *rules):
    master.command("ACL", "SETUSER", "locks", "reset", "on", ">tulip", *rules)
    return [f"redis://locks:tulip@{master.address}"]


def names(result):
    return [lock["name"] for lock in result[1]["locks"]]


# -- status ------------------------------------------------------------------------------------


def test_status_shows_owner_age_and_waiting_clients(cli, masters, make_client):
    before = datetime.now(UTC).timestamp()
    lock = make_client(masters, owner="nightly job é").acquire("job", HOUR)

    def wait(client):
        with client.lock("job", wait=60_000):
            pass

    with ThreadPoolExecutor() as pool:
        waits = [pool.submit(wait, make_client(masters)) for _ in range(2)]
        try:
            eventually(lambda: cli(masters.urls, "status", "job", "--json")[1]["waiting"] == 2)
            found = cli(masters.urls, "status", "job", "--json")[1]
            text = cli(masters.urls, "status", "job")[1]
        finally:
            lock.release()
    assert [each.result() for each in waits] == [None, None]
    assert (found["owner"], found["token"]) == ("nightly job é", lock.token[:6])
    assert -1 < datetime.fromisoformat(found["since"]).timestamp() - before < 60
    assert re.match(
        r"job: held by \w{6}, 59m\d+s left, 2 waiting, age \S+, owner nightly job é\n", text
    )
    assert lock.token not in text + json.dumps(found)


def test_status_shows_the_owners_of_readers_and_permits(cli, masters, make_client):
    one, two = make_client(masters, owner="one"), make_client(masters)
    with one.read_lock("r", HOUR), two.read_lock("r", HOUR), one.semaphore("s", 1, HOUR):
        on_all(masters, "ZADD", "r", 1, "expired")
        found = cli(masters.urls, "status", "r", "--json")[1]
        assert (found["readers"], [each["owner"] for each in found["holders"]]) == (
            2,
            ["one", None],
        )
        assert re.search(
            r"\n  read by \w{6}, age \S+, owner one\n", cli(masters.urls, "status", "r")[1]
        )
        with ThreadPoolExecutor() as pool:
            wait = pool.submit(two.semaphore("s", 1, wait=1500).__enter__)
            words = ("status", "s", "--limit=1")
            text = eventually(lambda: re.match(".*1 waiting\n.*", cli(masters.urls, *words)[1]))[0]
            assert wait.exception()
        assert text.startswith("s: 1 of 1 permits held, 1 waiting\n  0  held by ")
        assert text.endswith(", owner one")


def test_status_shows_an_owner_only_if_a_quorum_has_the_same_label(cli, masters):
    """A label is the text after the token in a key's value, which names the lock's owner.

    A master that has missed the lock's transfer to a new owner still has the old label, so `status`
    must not trust a label that only a minority has.
    """
    for master, value in zip(masters, (labelled("old"), TOKEN, TOKEN), strict=True):
        master.command("SET", "job", value, "PX", HOUR)
    found = cli(masters.urls, "status", "job", "--json")[1]
    assert (found["verdict"], found["owner"]) == ("held", None)
    masters[1].command("SET", "job", labelled("old"), "PX", HOUR)
    assert cli(masters.urls, "status", "job", "--json")[1]["owner"] == "old"


def test_status_formats_durations_in_days_hours_and_minutes(cli, masters):
    for seconds, words in (-500, "0ms"), (7530, "2h5m"), (3 * 86400 + 60, "3d0h"):
        masters[0].command("SET", "job", labelled("a", seconds), "PX", 12 * HOUR - 1)
        assert f", 11h59m left, age {words}, " in cli(masters.urls[:1], "status", "job")[1]


def test_status_counts_unexpired_waiters_and_estimates_long_queues(cli, masters):
    def waiting(entries):
        lines = [f"{number:015}{number:024x}1 {2 * 10**12 + end}\n" for number, end in entries]
        value = f"redlock_fast:queue {2 * 10**12 + HOUR}\n" + "".join(lines)
        masters[0].command("SET", "job:redlock-queue", value, "PX", HOUR)
        return cli(masters.urls[:1], "status", "job")[1].splitlines()[0]

    assert waiting([(1, HOUR), (2, -HOUR), (5000, HOUR)]) == "job: free, 2 waiting"
    full = [(number + 1, HOUR) for number in range(MAX_ENTRIES)]
    assert waiting([*full, (300, HOUR)]) == "job: free, about 300 waiting"


def test_status_and_list_do_not_download_large_values(cli, masters, make_proxy):
    proxy = make_proxy(masters[0])
    for key in "job", "job:redlock-queue":
        masters[0].command("SET", key, TOKEN * 100_000, "PX", HOUR)
    for rules in MINIMAL, ("+getrange", "+get"):
        url = restricted(masters[0], "~*", "+scan", *rules)[0].replace(masters[0].address, "")
        urls = [f"{url}127.0.0.1:{proxy.port}"]
        assert cli(urls, "status", "job")[0] == 0
        assert cli(urls, "list")[:2] == (0, "")
    assert proxy.down.passed < 200_000


@pytest.mark.parametrize("rules", [MINIMAL, ("+get",), ("+getrange",)])
def test_status_works_with_minimal_acl_permissions(cli, masters, rules):
    urls = restricted(masters[0], "~lock:*", *rules)
    masters[0].command("SET", "lock:a", labelled("web:1", 7530), "PX", HOUR)
    status, out, errors = cli(urls, "status", "lock:a")
    assert (status, errors) == (0, "")
    assert out.startswith("lock:a: held by ababab, age 2h5m, owner web:1\n")
    assert cli(urls, "status", "lock:b")[0] == 1
    assert cli(urls, "status", "elsewhere")[0] == 69


@pytest.mark.parametrize(("login", "rule"), [("locks:tulip", ">tulip"), ("locks", "nopass")])
def test_a_login_over_tls_sends_no_command_that_a_minimal_acl_denies(
    cli, masters, make_tls_front, login, rule
):
    restricted(masters[0], rule, "~lock:*", *MINIMAL)
    masters[0].command("ACL", "LOG", "RESET")
    url = make_tls_front(masters[0]).url.replace("://", f"://{login}@")
    assert cli([url], "status", "lock:a")[0] == 1
    assert not [entry for entry in masters[0].command("ACL", "LOG") if b"ping" in entry]


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        (b"a\x1b[2J\n", r"'a\x1b[2J\n'"),
        (b"b\xff", r"b'b\xff'"),
        (rb"b'b\xff'", r'''"b'b\\xff'"'''),
        (b"job ", "'job '"),
        ("\u202ejob".encode(), r"'\u202ejob'"),
        *((text.encode(), text) for text in ("café", "'job'", r"C:\xfer", r"'\q'")),
    ],
)
def test_list_escapes_odd_names_and_status_and_release_accept_the_escaped_form(
    cli, masters, name, shown
):
    urls = masters.urls[:1]
    masters[0].command("SET", name, labelled("%1B[31m%0Ab:%20free%E2%80%AE%FF"), "PX", HOUR)
    out = cli(urls, "list")[1]
    assert (out.partition(": held")[0], out[:-1].isprintable()) == (shown, True)
    for word in shown, *names(cli(urls, "list", "--json")):
        assert cli(urls, "status", word)[1].startswith(f"{shown}: held")
    assert cli(urls, "release", shown, given=TOKEN)[0] == 0
    assert not masters[0].keys()


# -- list --------------------------------------------------------------------------------------


def test_list_shows_a_key_without_a_ttl_only_if_its_name_has_the_word_lock(cli, masters):
    locks = ["LOCK.a", "app:locks:b", "c-lock", "lock", "lock:d", "my_lock_7"]
    for key in *locks, "block:1", "blocks", "clock", "locked:2", "lockset", "unlock:3":
        on_all(masters, "SET", key, TOKEN)
    on_all(masters, "SET", "lock:settings", "text")
    on_all(masters, "HSET", "lock:table", "a", "b")
    on_all(masters, "ZADD", "lock:scores", 1, TOKEN)
    status, found, errors = cli(masters.urls, "list", "--json")
    assert (status, errors, found["complete"]) == (0, "", True)
    assert {lock["name"]: lock["ms"] for lock in found["locks"]} == dict.fromkeys(locks, -1)


def test_list_shows_locks_but_neither_other_keys_nor_tokens(cli, masters, make_client):
    data = {"text": "secret", "sha1": TOKEN, "empty": "", "redlock_fast:x": labelled("x")}
    for key, value in data.items():
        on_all(masters, "SET", key, value)
    on_all(masters, "SET", "md5", "c" * 32, "PX", HOUR)
    on_all(masters, "SET", "sha256", "c" * 64, "PX", HOUR)
    on_all(masters, "SET", "q:redlock-queue", TOKEN, "PX", HOUR)
    on_all(masters, "ZADD", "scores", 1, TOKEN)
    on_all(masters, "HSET", "hash", "a", "b")
    masters[0].command("SET", "minority", TOKEN, "PX", HOUR)
    client = make_client(masters, owner="me")
    plain = make_client(masters).acquire("plain", HOUR)
    with client.lock("a", HOUR), client.read_lock("r", HOUR), client.semaphore("s", 1, HOUR):
        status, out, errors = cli(masters.urls, "list")
        found = cli(masters.urls, "list", "--json")[1]
    assert (status, errors, found["complete"]) == (0, "", True)
    assert re.sub(r"\d[\d.hms]*[ms]\b", "N", out).splitlines() == [
        "a: held, N left, age N, owner me",
        "plain: held, N left",
        "r: held by 1 reader, N left, age N, owner me",
        "s:permit:0: held, N left, age N, owner me",
    ]
    assert "token" not in json.dumps(found)
    assert plain.token[:6] not in json.dumps(found)


@pytest.mark.parametrize(
    "rules", [["+@all"], ["+@all", "-client"], ["+@all", "-client", "-getrange"]]
)
def test_list_avoids_raising_the_lfu_counters_of_unrelated_keys(cli, masters, rules):
    (server, *_), kinds = masters, [("SET",), ("HSET", "field"), ("ZADD", 1)]
    server.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lfu")
    server.command("CONFIG", "SET", "lfu-log-factor", 0)  # so that each access counts
    for i in range(60):
        verb, *words = kinds[i % 3]
        server.command(verb, i, *words, "x")
        if i % 2:
            server.command("PEXPIRE", i, HOUR)
    server.command("SET", "job", TOKEN, "PX", HOUR)
    before = [server.command("OBJECT", "FREQ", i) for i in range(60)]
    urls, errors = restricted(server, "~*", *rules), []
    # Examining the unrelated keys must cause no error replies either. The prefix "job" matches none
    # of them, so its error counts are the baseline for the empty prefix, which matches all.
    for prefix in "job", "":
        server.command("CONFIG", "RESETSTAT")
        assert names(cli(urls, "list", "--json", "--prefix", prefix)) == ["job"]
        errors.append(server.command("INFO", "errorstats"))
    assert errors[0] == errors[1]
    touched = {i for i in range(60) if server.command("OBJECT", "FREQ", i) > before[i]}
    # `list` has to read expiring strings and sorted sets, as they could be locks. That raises their
    # counters unless CLIENT NO-TOUCH is available.
    no_touch = rules == ["+@all"] and server.command("COMMAND", "INFO", "client|no-touch")[0]
    assert touched <= {i for i in range(1, 60, 2) if not no_touch and kinds[i % 3][0] != "HSET"}


def test_list_treats_glob_characters_in_a_prefix_literally(cli, masters):
    keys = ["a*1", "a?1", "a[b]1", "a\\1", "ab1", "a^1", "é1"]
    for key in keys:
        masters[0].command("SET", key, TOKEN, "PX", HOUR)
    for key in keys:
        assert names(cli(masters.urls[:1], "list", "--prefix", key[:-1], "--json")) == [key]


def test_list_stops_at_limit_or_timeout_and_reports_an_incomplete_result(cli, masters):
    fill = "for i = 1, 5000 do redis.call('set', ARGV[1] .. i, ARGV[2], 'px', 3600000) end"
    on_all(masters, "EVAL", fill, 0, "lock:", TOKEN)
    on_all(masters, "CONFIG", "RESETSTAT")
    status, found, errors = cli(masters.urls, "list", "--limit=7", "--json")
    assert [lock["verdict"] for lock in found["locks"]] == ["held"] * 7
    assert (status, found["complete"], "raise --limit" in errors) == (0, False, True)
    status, found, errors = cli(masters.urls, "list", "--prefix=other", "--timeout=0", "--json")
    assert (status, found["complete"], "raise --timeout" in errors) == (0, False, True)
    assert b"cmdstat_scan:calls=2," in masters[0].command("INFO", "commandstats")
    status, found, errors = cli(masters.urls, "list", "--prefix=lock:499", "--limit=11", "--json")
    assert (len(found["locks"]), found["complete"], errors) == (11, True, "")
    for flag in "--limit=0", "--limit=many", "--timeout=5":
        assert cli(masters.urls, "list", flag)[0] == 64


def test_list_warns_with_one_master_down_and_exits_69_without_a_quorum(cli, masters):
    on_all(masters, "SET", "job", TOKEN, "PX", HOUR)
    masters.kill(0)
    status, out, errors = cli(masters.urls, "list")
    assert (status, out[:10]) == (0, "job: held,")
    assert f"cannot search {masters.addresses[0]}" in errors
    masters.kill(1)
    assert cli(masters.urls, "list")[:2] == (69, "job: no quorum\n")


def test_list_needs_the_scan_permission_and_warns_of_unreadable_keys(cli, masters):
    for key in "lock:a", "other":
        masters[0].command("SET", key, TOKEN, "PX", HOUR)
    status, _, errors = cli(restricted(masters[0], "~lock:*", *MINIMAL), "list")
    assert (status, "+scan" in errors) == (69, True)
    urls = restricted(masters[0], "~lock:*", "+scan", *MINIMAL)
    assert cli(urls, "list", "--prefix=lock:") == (0, "lock:a: held\n", "")
    assert "some keys cannot be read" in cli(urls, "list")[2]


# -- prefix, owner and release -----------------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["job"], "key: app:job"),
        (["app:job"], "key: app:app:job"),
        ([r"b'\xff'"], r"key: b'app:\xff'"),
        (["job", "--limit=2"], "key of permit 0: app:job:permit:0"),
    ],
)
def test_status_ends_with_the_whole_key_if_it_adds_a_prefix(cli, masters, words, line):
    for key in "job", "app:job:permit:0", "job:permit:0":
        on_all(masters, "SET", key, TOKEN)
    status, plain, _ = cli(masters.urls, "status", *words)
    assert "key" not in plain
    on_all(masters, "RENAME", "job", "app:job")
    prefixed = cli(masters.urls, "status", *words, file='prefix = "app:"')
    assert prefixed == (status, f"{plain}{line}\n", "")


def test_the_prefix_flag_overrides_the_prefix_in_the_config_file(cli, masters):
    for key in "app:job", "app:x:1", "other:job":
        on_all(masters, "SET", key, TOKEN, "PX", HOUR)

    def run(*words, **keywords):
        return cli(masters.urls, *words, file='prefix = "app:"', **keywords)

    assert run("status", "job", "--json")[1]["key"] == "app:job"
    assert run("status", "job", "--prefix=other:")[0] == 0
    assert run("status", "app:job", "--prefix=")[0] == 0
    assert run("status", "app:job")[0] == 1
    assert names(run("list", "--json")) == ["job", "x:1"]
    (lock,) = run("list", "--prefix=app:x", "--json")[1]["locks"]
    assert (lock["name"], lock["key"]) == ("x:1", "app:x:1")
    assert re.search(
        "begin with 'x'.*try --prefix 'app:x'", run("list", "--prefix=x")[2], re.DOTALL
    )
    _, out, errors = run("list", "--prefix=")
    assert (out[:9], "--prefix ''" in errors) == ("app:job: ", True)
    assert run("release", "job", "--prefix=other:", given=TOKEN)[0] == 0
    assert run("release", "job", given=TOKEN)[0] == 0
    assert names(run("list", "--prefix=", "--json")) == ["app:x:1"]


@pytest.mark.parametrize("form", ["{}\n", '"{}"\r\n'])
@pytest.mark.parametrize("value", [f"{TOKEN} since=1 owner=Web%201:7", "xK3 q+/Z=", TOKEN.upper()])
def test_release_accepts_the_full_stored_value_as_token_even_if_quoted(cli, masters, form, value):
    on_all(masters, "SET", "job", value, "PX", HOUR)
    release = partial(cli, masters.urls, "release", "job")
    assert release(given=form.format("c" + value[1:]))[0] == 1
    for given, why in (
        ("\n", "key 'job'"),
        ("NOAUTH x\n", "NOAUTH"),
        (f"{value}\n" * 2, "one token"),
    ):
        status, _, errors = release(given=given)
        assert (status, why in errors) == (64, True)
    assert release(given=form.format(value)) == (0, "", "redlock-fast: released 'job'\n")
    eventually(lambda: are_clean(masters))


@pytest.mark.parametrize(
    "value", [TOKEN, f"{TOKEN} since=1 owner=me", "ababab12-1234-1234-1234-123456789012"]
)
def test_release_frees_only_the_holder_that_status_has_shown(cli, masters, value):
    on_all(masters, "SET", "app:job", value, "PX", HOUR)
    run = partial(cli, masters.urls, file='prefix = "app:"')
    shown = run("status", "job", "--json")[1]["token"]
    released = run("release", "job", "--holder", f" {shown.upper()}")
    assert released == (0, "", "redlock-fast: released 'job'\n")
    eventually(lambda: are_clean(masters))
    refused = (1, "", "redlock-fast: 'job' is not held with this token\n")
    assert run("release", "job", "--holder", shown) == refused
    on_all(masters, "SET", "app:job", "cd" * 20, "PX", HOUR)
    assert run("release", "job", "--holder", shown) == refused
    assert all(master.command("GET", "app:job") == b"cd" * 20 for master in masters)


def test_release_by_holder_spares_a_holder_that_comes_after_its_read(cli, masters, make_proxy):
    def replace_holder(data):
        if b"PTTL" in data:
            masters[0].command("SET", "job", "cd" * 20)
        return data

    masters[0].command("SET", "job", TOKEN)
    proxy = make_proxy(masters[0])
    proxy.up.change = replace_holder
    assert cli([proxy.url], "release", "job", "--holder", TOKEN[:6])[0] == 1
    assert masters[0].command("GET", "job") == b"cd" * 20


def test_release_by_holder_leaves_data_and_read_locks(cli, masters, make_client):
    on_all(masters, "SET", "note", "ababab is no token")
    assert cli(masters.urls, "release", "note", "--holder", "ababab")[0] == 1
    assert all(master.keys() == [b"note"] for master in masters)
    with make_client(masters).read_lock("prices", HOUR):
        (reader,) = cli(masters.urls, "status", "prices", "--json")[1]["holders"]
        assert cli(masters.urls, "release", "prices", "--holder", reader["token"])[0] == 1


@pytest.mark.parametrize(("dead", "status"), [(1, 0), (2, 69), (3, 69)])
def test_release_by_holder_needs_a_majority_of_the_servers(cli, masters, dead, status):
    on_all(masters, "SET", "job", TOKEN)
    for i in range(dead):
        masters.kill(i)
    found, _, errors = cli(masters.urls, "release", "job", "--holder", TOKEN[:6])
    assert (found, masters[0].address in errors) == (status, status == 69)
    assert TOKEN not in errors
    assert all(bool(master.keys()) == (status == 69) for master in list(masters)[dead:])


def test_release_by_holder_needs_only_the_permissions_of_a_lock_and_works_with_tls(
    cli, masters, make_tls_front
):
    masters[0].command("SET", "lock:job", TOKEN)
    restricted(masters[0], "~lock:*", *MINIMAL)
    url = make_tls_front(masters[0]).url.replace("://", "://locks:tulip@")
    assert cli([url], "release", "job", "--prefix=lock:", "--holder", TOKEN[:6])[0] == 0
    assert masters[0].keys() == []


@pytest.mark.parametrize(
    "words",
    [
        [],
        ["--holder="],
        ["--holder=ababa"],
        ["--holder", TOKEN],
        ["--holder=ababab", "--token-fd=0"],
    ],
)
def test_release_needs_exactly_six_digits_or_a_descriptor(cli, masters, words):
    on_all(masters, "SET", "job", TOKEN)
    status, _, errors = cli(masters.urls, "release", "job", *words)
    assert (status, "--holder" in errors, "ababa" in errors) == (64, True, False)
    assert all(master.keys() for master in masters)


@linux
def test_run_owner_records_the_host_and_a_pid_that_terminates_the_job(start, cli, masters):
    process = start("run", "job", "--prefix=app:", "--owner", "--", "sh", "-c", "echo; sleep 60")
    line_of(process)
    host, pid = cli(masters.urls, "status", "app:job", "--json")[1]["owner"].rsplit(":", 1)
    assert (host, int(pid)) == (socket.gethostname(), process.pid)
    os.kill(int(pid), 15)
    assert process.wait(10) == -15


@linux
@pytest.mark.parametrize(
    ("line", "flags", "owner"),
    [
        ('owner = "cron é"', [], "cron é"),
        ("owner = true", ["--owner=false"], None),
    ],
)
def test_run_takes_owner_and_prefix_from_the_file(call, tmp_path, line, flags, owner):
    (tmp_path / "app.toml").write_text(f'prefix = "app:"\n{line}')
    inner = ("sh", "-c", '"$@" status "$REDLOCK_NAME" --json', "sh", *PROGRAM)
    out = call("run", "job", *flags, "--", *inner, REDLOCK_CONFIG=str(tmp_path / "app.toml"))[1]
    assert (json.loads(out)["key"], json.loads(out)["owner"]) == ("app:job", owner)


@linux
def test_a_nested_run_detects_the_same_lock_by_prefix_and_name_together(call):
    outer = ("run", "job", "--prefix=a:", "--", *PROGRAM, "run")
    assert call(*outer, "job", "--prefix=b:", "--", "true") == (0, "", "")
    assert "enclosing" in call(*outer, "a:job", "--", "true")[2]


@linux
def test_an_invalid_owner_or_prefix_exits_64_and_names_the_setting(cli, masters, call):
    for line in "owner = 1", 'owner = ""', 'owner = "a\\nb"', "prefix = 1", "prefix = true":
        status, _, errors = cli(masters.urls, "list", file=line)
        assert (status, line.split()[0] in errors.partition("locks.toml")[2]) == (64, True)
    assert "--owner took 'job'" in cli(masters.urls, "run", "--owner", "job")[2]
    status, _, errors = call("run", "job", "--owner", "x" * 129, "--", "true")
    assert (status, errors.startswith("redlock-fast: --owner: the text has 129")) == (64, True)


# -- the test locks of `masters` and `bench` ---------------------------------------------------


@pytest.mark.parametrize("words", [["masters"], ["bench", "--pairs=1"]])
def test_masters_and_bench_use_only_keys_under_the_configured_prefix(cli, masters, words):
    urls = restricted(masters[0], "~app:*", *MINIMAL)
    assert cli(urls, *words, file='prefix = "app:"')[0] == 0
    assert cli(urls, *words, "--prefix=app:", file='prefix = "other:"')[0] == 0
    assert cli(urls, *words, "--prefix=other:", file='prefix = "app:"')[0] == 69


def test_the_masters_command_reports_a_timeout_for_a_server_slower_than_master_timeout(
    cli, masters, make_proxy
):
    proxy = make_proxy(masters[0])
    proxy.down.delay_ms = 70
    status, (row,), _ = cli([proxy.url], "masters", "--json", file="master_timeout = 20")
    assert (status, row["outcome"]) == (69, "timeout")
    assert cli([proxy.url], "masters", file="")[0] == 0


# -- Sentinel and Cluster ----------------------------------------------------------------------


@pytest.mark.parametrize("topology", [LocalSentinel, LocalCluster])
def test_list_status_masters_and_release_work_on_sentinel_and_cluster(cli, make_client, topology):
    with topology(password="tulip") as servers, ExitStack() as stack:
        urls, file = [servers.url], 'prefix = "app:"'
        client = make_client(urls, owner="me", prefix="app:")
        wanted = [f"job{i}" for i in range(9)]
        locks = client.acquire_many(wanted, HOUR)
        stack.enter_context(client.read_lock("prices", HOUR))
        waiter = make_client(urls, prefix="app:")
        wait = stack.enter_context(ThreadPoolExecutor()).submit(
            waiter.acquire, "job0", HOUR, wait=20_000
        )
        if topology is LocalCluster:
            assert all(node.keys() for node in servers.primaries)
            for key in "app:job0", "app:prices":
                stack.enter_context(servers.migrating(key))
        found = cli(urls, "list", "--json", file=file)[1]
        held = [(lock["name"], lock["verdict"]) for lock in found["locks"]]
        assert (held, found["complete"]) == ([(name, "held") for name in (*wanted, "prices")], True)
        eventually(lambda: ", 1 waiting, " in cli(urls, "status", "job0", file=file)[1])
        assert ", owner me\n" in cli(urls, "status", "prices", file=file)[1]
        assert cli(urls, "masters", file=file)[0] == 0
        assert (
            cli(urls, "release", "job0", file=file, given=labelled("me", token=locks[0].token))[0]
            == 0
        )
        assert wait.result()
        assert cli(urls, "release", "job1", "--holder", locks[1].token[:6], file=file)[0] == 0
        assert not client.locked("job1")
        with pytest.raises(LockLost), client.semaphore("export", 1, HOUR):
            (permit,) = cli(urls, "status", "export", "--limit=1", "--json", file=file)[1][
                "permits"
            ]
            assert (
                cli(urls, "release", permit["name"], "--holder", permit["token"], file=file)[0] == 0
            )


def test_the_plain_url_of_a_clusters_node_gets_the_url_to_use(cli):
    with LocalCluster() as cluster:
        node = next(each for each in cluster.nodes if each is not cluster.primary_of("job"))
        advice = f"one node of a Cluster with several shards: use redis+cluster://{node.address}"
        for words in "status job", "release job --holder ababab":
            status, out, errors = cli([node.url], *words.split())
            assert (status, advice in out + errors) == (69, True)
