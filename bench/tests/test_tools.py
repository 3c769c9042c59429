"""Tests of `python -m bench`: every scenario in miniature, the harness and the page."""

import asyncio
import itertools
import json
import math
import os
import re
import runpy
import select
import shutil
import socket
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack, asynccontextmanager, closing, nullcontext
from dataclasses import replace
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest
import redis

from bench import __main__ as command
from bench import builds, scenarios
from bench.harness import arrivals, callgrind, deployments, machine, quota, refusals, runner
from bench.harness.clients import RedisLock, RedlockFast
from bench.harness.compare import Comparison, Row, compare, interleave, prolong
from bench.harness.contended import Hold
from bench.harness.fleet import Cost, Outage, measure
from bench.harness.floor import FloorClock
from bench.harness.loads import one_thread
from bench.harness.measure import Result
from bench.harness.processes import in_processes
from bench.harness.relay import delayed
from bench.harness.section import EFFORTS, Effort, Figure, Headline, Omitted, Table, Unavailable
from bench.harness.servers import counting_commands, info
from bench.harness.tls import with_tls
from bench.harness.waiters import Waiters
from bench.report import changes, comparison, page, plots, readme
from bench.report.results import ROOT, Section
from bench.scenarios import fleet, service
from bench.scenarios.arrivals import Outcome
from bench.scenarios.hosted import with_fallback
from bench.tests.test_comparison import ROUND_S
from redlock_fast.testing import LocalMasters, find_server
from redlock_fast.testing._replication import wait_until

needs_schedstat = pytest.mark.skipif(not quota.SUPPORTED, reason="needs /proc/PID/schedstat")


def test_comparing_two_builds_gives_a_ratio_and_raises_if_the_other_build_is_broken(tmp_path):
    (tmp_path / "redlock_fast.py").write_text("raise SystemExit(input())")
    with LocalMasters(1) as servers:
        (ratio,) = builds.ratios(builds.SOURCES, "1 task", servers.urls, EFFORTS["smoke"])
        assert ratio > 0
        with pytest.raises(RuntimeError, match="has failed"):
            builds.ratios(tmp_path, "1 task", servers.urls, EFFORTS["smoke"])


def test_a_section_runs_on_each_of_two_builds(tmp_path):
    commands, *_, figures = builds.both_sections(builds.SOURCES, "grants", "smoke", 1)
    assert re.fullmatch(r"[\d.]+ → [\d.]+", commands.rows[0][1])
    assert figures.head == ["Figure", "Before", "After", "Target"]
    (tmp_path / "redlock_fast.py").write_text("raise SystemExit(1)")
    with pytest.raises(RuntimeError, match="has failed"):
        builds.both_sections(tmp_path, "grants", "smoke", 1)


def test_the_runs_of_two_builds_are_pooled_for_each_build():
    def runs(*values):
        items = ([Table(["a", "b"], [["c", v]]), Figure("d", [v], at_most=5)] for v in values)
        return [Section("", items=each) for each in items]

    table, figures = changes.tables(runs(7, 9), runs(1, 3))
    assert table.rows == [["c", "8 → 2"]]
    assert figures.rows == [["d", [7, 9], [1, 3], "≤ 5, met"]]


def test_an_update_changes_only_its_heading_of_the_page(tmp_path, monkeypatch):
    facts = {"Machine": "m", "Python": "p", "Server": "s", "Date": "d"}
    facts["Packages"] = "redis 8, redlock_fast 1.2, uvloop 3"
    values = itertools.count(1)

    def run_section(name, effort, folder):
        return Section(name, facts, [Figure(name, next(values), published=True)])

    for_users, before = (each.path.read_text("utf-8") for each in page.pages(page.PAGE))
    monkeypatch.setattr(command, "run_section", run_section)
    monkeypatch.setattr(page, "PAGE", tmp_path / "reference" / "page.md")
    internals = tmp_path / "internals" / "page.md"
    ours = re.compile(r"(?ms)^## What each feature costs\n.*?(?=^## )")
    for path, text in (page.PAGE, for_users), (internals, ours.sub("", before)):
        path.parent.mkdir()
        path.write_text(text, "utf-8")
    for first in 1, 3:  # adds the heading, and then replaces it
        assert command.main(["--update", "grants"]) == 0
        assert page.PAGE.read_text("utf-8") == for_users
        after = internals.read_text("utf-8")
        assert ours.sub("", after) == ours.sub("", before)
        (text,) = ours.findall(after)
        assert re.search(rf"\| features +\| +{first} \|\n\| grants +\| +{first + 1} \|\n", text)
        assert text.endswith("Measured on m, with p and s, for redlock_fast 1.2 on d.\n\n")


@pytest.mark.parametrize("name", scenarios.names())
def test_each_benchmark_scenario_runs_and_renders_a_table(name, tmp_path):
    section = runner.run_section(name, "smoke", tmp_path)
    assert not section.error
    if section.unavailable:
        pytest.skip(section.unavailable)
    for each in page.pages(tmp_path / "reference" / "page.md"):
        page.write(each, [section], EFFORTS["smoke"])
    assert "| ---" in page.body(section, details=True)
    assert ("| ---" in page.body(section)) == (name in scenarios.published())


def test_a_failed_benchmark_section_can_be_rerun_without_losing_the_other_results(
    tmp_path, monkeypatch, capsys
):
    broken = {"callers"}
    machine_facts = {"Machine": "2 cores", "Python": "CPython 3", "Server": "Redis 7"}

    def run_section(name, effort, folder):
        row = Headline("one", name, [126], "x", [30], "y", [120])
        figure = Figure(f"figure of {name}", 1.26, at_least=2, published=True)
        items = [figure, row, Figure("a detail", 1)]
        section = Section(name, machine_facts, items, error="x" * (name in broken))
        section.save(folder)
        return section

    monkeypatch.setattr(command, "run_section", run_section)
    monkeypatch.setattr(command, "RESULTS", tmp_path)
    monkeypatch.setattr(page, "PAGE", tmp_path / "docs/reference/page.md")
    before = readme.README.read_text()
    monkeypatch.setattr(readme, "README", tmp_path / "README.md")
    readme.README.write_text(before)
    assert command.main([]) == 1
    assert "latency: figure of latency" in capsys.readouterr().out.split("## Missed targets")[1]
    broken.clear()
    assert command.main(["--quick"]) == 0
    assert {path.stem for path in tmp_path.glob("quick/*.json")} == set(scenarios.published())
    assert not (tmp_path / "docs").exists()
    assert readme.README.read_text() == before
    assert command.main(["callers"]) == 0
    texts = [each.path.read_text() for each in page.pages(page.PAGE)]
    for_users, internals = (re.findall(r"figure of (\w+)", text) for text in texts)
    assert set(for_users) == page.FOR_USERS
    assert sorted(for_users + internals) == sorted(scenarios.published())
    assert not re.search("missed|a detail", "".join(texts))
    after = readme.README.read_text()
    table, sentence, rest = after.partition(readme.HEAD)[2].split("\n\n", 2)
    assert table.startswith("| one | hosted |")
    cells = "| 130 locks/s | 4.2× x | about equal to y |"
    assert table.count(cells) == len(scenarios.published())
    assert sentence.startswith("Measured on 2 cores, with CPython 3 and Redis 7")
    assert "takes 130 locks a second across zones, which is 4.2× x and about equal to y." in after
    assert before.startswith(after.partition("- **Five servers")[0])
    assert before.endswith(rest)


@pytest.mark.parametrize(
    ("ours", "theirs", "cell"),
    [
        ([109], [100], "about equal to x"),
        ([92], [100], "about equal to x"),
        ([150, 150, 90, 150, 90], [100] * 5, "about equal to x"),
        ([150, 150, 90, 150], [100] * 4, "1.5× x"),
        ([83.1], [100], "0.83× x"),
        ([199], [100], "2.0× x"),
        ([996], [100], "10× x"),
        ([12_345], [100], "120× x"),
        ([1], [0], "no result for x"),
    ],
)
def test_the_readme_gives_two_digits_and_calls_noise_about_equal(ours, theirs, cell):
    assert readme.compared(ours, "x", theirs) == cell


def test_the_comparison_reports_locks_per_second_and_the_change_from_a_saved_run(tmp_path):
    command = [sys.executable, "-m", "pytest", "bench", "-k", "loopback and drop-in and redis-py"]
    command += [f"--benchmark-storage={tmp_path}", f"--benchmark-json={tmp_path}/run"]
    environment = {name: text for name, text in os.environ.items() if "XDIST" not in name}
    for option in ("--benchmark-autosave", "--benchmark-compare"):
        output = subprocess.check_output([*command, option], cwd=ROOT, env=environment, text=True)
    (result,) = json.loads((tmp_path / "run").read_text())["benchmarks"]
    # `ops` must count locks. If it counted timed rounds, it would be about 1 / ROUND_S.
    assert result["stats"]["ops"] > 5 / ROUND_S
    rate = page.cell(result["stats"]["ops"])
    assert re.search(rf"drop-in for redis-py Lock +{rate} +\d+% +[+-]\d+%\n", output)


@pytest.mark.parametrize(
    ("ops", "q1", "q3", "cell"),
    [
        (2, 0.4, 0.6, "2.00"),
        (0.5, 1.2, 3, "0.50"),
        (1.25, 0.6, 0.95, "~1.25"),
        (0.8, 1.05, 1.4, "~0.80"),
        (0.5, 0.4, 0.6, "~0.50"),  # faster in most rounds, but one stall has lowered its rate
    ],
)
def test_the_comparison_marks_a_ratio_within_the_spread(ops, q1, q3, cell):
    peer = {"ops": 1, "q1": 0.9, "q3": 1.1}
    assert comparison.relative({"ops": ops, "q1": q1, "q3": q3}, peer) == cell
    assert comparison.relative(peer, peer) == "1.00"


def test_the_comparison_prints_the_machine_the_versions_and_a_skipped_peer():
    program = "import sys, pytest; sys.modules['django_vcache'] = None; sys.exit(pytest.main())"
    chosen = "loopback and refused and (vcache or redis-py)"
    environment = {name: text for name, text in os.environ.items() if "XDIST" not in name}
    command = [sys.executable, "-c", program, "bench", "-k", chosen]
    output = subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
    assert f"Machine: {machine.cores()} cores" in output
    assert f" redis {redis.__version__}," in " ".join(output.split())
    assert re.search(r"django-vcache +skipped\n-+\nSkipped: django-vcache is not installed", output)


def test_the_waiters_raise_if_two_hold_the_lock_at_once():
    client = Mock(names=iter(["name"]), block=nullcontext)
    with pytest.raises(RuntimeError, match="two callers"), Waiters([client] * 2) as waiters:
        waiters.run(1000)


@pytest.mark.parametrize("use", [0.3, 0.7])
def test_random_arrivals_are_repeatable_and_fill_their_share_of_the_time(use):
    planned = arrivals.schedules(use, 1200, 8)
    assert planned == arrivals.schedules(use, 1200, 8)
    due, holds = zip(*itertools.chain(*planned), strict=True)
    assert sum(holds) / max(due) == pytest.approx(use, rel=0.03)


def test_the_wait_of_an_arrival_includes_its_wait_for_a_thread(monkeypatch):
    monkeypatch.setattr(arrivals, "THREADS", 1)
    calls = arrivals.replay(Mock, [arrivals.Arrival(0, 0.05)] * 3, time.monotonic())
    assert arrivals.waits_ms(calls)[-1] >= 100


def test_arrivals_stop_at_a_long_backlog():
    start = time.monotonic() - 2 * arrivals.BACKLOG_LIMIT_S
    with pytest.raises(RuntimeError, match="faster than they end"):
        arrivals.replay(Mock, [arrivals.Arrival(0, 0)], start)


def test_arrivals_raise_if_two_hold_the_lock_at_once():
    with pytest.raises(RuntimeError, match="two callers"):
        arrivals.waits_ms([Hold("name", 2, 3, 0), None, Hold("name", 1, 4, 0)])


@pytest.mark.parametrize(
    ("refused", "cells"), [(0, ["100%", 250, 250]), (25, ["75%", 250, "refused"])]
)
def test_a_refused_arrival_counts_as_an_endless_wait(refused, cells):
    calls = [Hold("name", at + 0.25, at + 0.5, at) for at in range(75)] + [None] * refused
    outcome = Outcome(arrivals.waits_ms(calls), {"sent": 150, "all": 300})
    assert outcome.cells() == [*cells, 2, 4]


@pytest.fixture
def launcher():
    with ExitStack() as stack:
        try:
            found = stack.enter_context(deployments.launching())
        except Unavailable as reason:
            pytest.skip(str(reason))
        yield found


@needs_schedstat
def test_a_fleet_that_does_not_recover_gets_no_time_and_misses_its_target(launcher, tmp_path):
    # Nothing promotes this successor, and the victim stays dead.
    deployment = replace(deployments.single(launcher), successor=launcher.start())
    _, outage = measure(fleet.LIBRARIES[fleet.OURS], deployment, replace(fleet.SHORT, limit_s=0.2))
    failover, recovery, *_ = fleet.outage_cells(outage)
    assert re.fullmatch(r"none in \d+ s", failover)
    assert recovery == f"{failover} (0% of the clients)"
    for share_back in (0, 1):
        peer = Outage(Cost(30, 60, 1), share_back, math.inf)
        Section("fleet", items=list(fleet.outage_targets("", outage, peer))).save(tmp_path)
        assert "time to recover" in page.missed_targets([Section.load(tmp_path, "fleet")])


@needs_schedstat
def test_a_connection_counts_even_without_a_handshake(launcher):
    server = launcher.start()
    before = server.connections()
    socket.create_connection((deployments.HOST, server.tls_port)).close()
    wait_until("the connection to count", lambda: server.connections() == before + 1)


@needs_schedstat
def test_a_busy_process_gets_no_more_than_its_quota_and_is_resumed():
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as busy:
        try:
            before, start = quota.cpu_s(busy.pid), time.monotonic()
            with quota.limited([busy.pid], 0.15):
                time.sleep(0.8)
                after = quota.cpu_s(busy.pid)
            assert 0 < (after - before) / (time.monotonic() - start) < 0.3
            wait_until("the process to run", lambda: quota.cpu_s(busy.pid) > after + 0.05)
        finally:
            busy.kill()


def test_sent_commands_are_counted_apart_from_those_of_scripts():
    script = "for i = 1, 1000 do redis.call('get', string.rep('x', 1000)) end"
    with (
        LocalMasters(1) as servers,
        redis.Redis.from_url(servers.urls[0], single_connection_client=True) as client,
        counting_commands(servers[0]) as counts,
    ):
        for _ in range(10):  # more output than the monitor's socket can hold
            client.eval(script, 0)
    assert counts == {"sent": 10, "all": 10_010}


def test_the_readmes_waits_and_hung_server_are_added_replaced_and_removed():
    def rewrite(text, ms=None):
        waits = [Table(["", "p99 wait (ms)"], [["redlock_fast", p99]]) for p99 in (ms, 300)]
        calls = [["redlock-py", "killed", 1], ["redlock-py", "paused", ms]]
        faults = [Table(["Client", "Server", "Slowest call (ms)"], calls)]
        facts = dict.fromkeys(("Machine", "Python", "Server"), "x")
        found = {"arrivals": waits, "faults": faults} if ms else {"gevent": []}
        return readme.with_figures(text, [Section(name, facts, found[name]) for name in found])

    without = rewrite(readme.README.read_text("utf-8"))
    assert "the p99 wait is not measured." in without
    assert "the p99 wait is 67 ms." in rewrite(without, 66.9)
    replaced = rewrite(rewrite(without, 66.9), 4959)
    assert "With redlock-py it takes 5.0 s." in replaced
    assert "| redlock-py: 5.0 s | pottery: not measured |" in replaced
    assert rewrite(replaced) == without


def test_a_benchmark_section_over_its_time_limit_is_reported_as_failed(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "LIMIT_S", 0)
    assert runner.run_section("renewal", "full", tmp_path).error == "the run did not finish"


def test_a_benchmark_raises_if_a_redlock_fast_call_fails(masters):
    class Refused(RedlockFast):
        def pair(self, name):
            return False

    with pytest.raises(RuntimeError, match="calls failed"):
        compare(masters, [Row(Refused)], EFFORTS["smoke"])


def test_results_are_compared_with_the_fastest_installed_python_library(masters):
    def row(name, rate, **traits):
        client = type(name, (RedisLock,), {"name": name, **traits})
        return Row(client, lambda *_: Result(1, 0, rate, 0, 0, 0, 0))

    rows = [row("ours", 12, ours=True), row("slow", 2), row("fast", 4)]
    rows += [row("in Node.js", 6, python=False), row("absent", 8, missing="not installed")]
    found = compare(masters, rows, EFFORTS["smoke"], usual="slow")
    expected = Headline("one", "a thread", [12], "slow", [2], "fast", [4])
    assert found.prolonged.headline("ours", "slow", "one", "a thread")[0] == expected
    assert "absent" not in found.results


@pytest.mark.parametrize(
    ("ours", "theirs", "rounds", "agrees"),
    [
        ([2], [1], 7, True),
        ([1, 2, 4] * 2 + [2] * 9, [2, 4, 1] * 2 + [2] * 9, 9, True),
        ([1, 2, 4], [2, 4, 1], 15, False),
    ],
)
def test_a_readme_row_gets_more_rounds_while_its_ratio_and_rates_disagree(
    ours, theirs, rounds, agrees
):
    def replay(rates):
        rates = itertools.cycle(rates)
        return lambda _: Result(1, 0, next(rates), 0, 0, 0, 0)

    runs, effort = {"ours": replay(ours), "peer": replay(theirs)}, Effort(0, 3)
    first = Comparison(interleave(runs, effort).results, {"peer": "peer"}, "peer")
    row, figure = prolong(first, runs, ["ours"], effort).headline("ours", "peer", "", "")
    assert len(row.rates) == len(row.usual_rates) == rounds
    assert figure.meets(figure.value) == agrees


def test_only_the_fallback_row_encrypts_through_the_ssl_module(monkeypatch):
    """Tell the two rows' TLS paths apart by whether their connections write through `ssl`.

    Both use `ssl` for the handshake. After that, native TLS calls OpenSSL directly.
    """
    if machine.tls_path() != "native":
        pytest.skip("this Python lacks native TLS")
    wrap_bio, connections = ssl.SSLContext.wrap_bio, []

    def recording(*args, **options):
        tls = wrap_bio(*args, **options)
        tls._sslobj = Mock(wraps=tls._sslobj, context=tls.context)
        connections.append(tls._sslobj)
        return tls

    monkeypatch.setattr(ssl.SSLContext, "wrap_bio", recording)
    rows = [Row(RedlockFast, with_fallback(one_thread), "fallback"), Row(RedlockFast)]
    try:
        with with_tls(1) as (servers, urls):
            compare(servers, rows, EFFORTS["smoke"], urls=urls)
    except Unavailable as reason:
        pytest.skip(str(reason))
    assert [tls.write.called for tls in connections if tls.do_handshake.called] == [True, False]


def test_the_comparison_skips_and_names_a_peer_that_is_not_installed():
    program = "import sys, pytest; sys.modules['glide'] = None; sys.exit(pytest.main())"
    options = ["bench/tests/test_comparison.py", "--benchmark-disable", "-k", "glide"]
    output = subprocess.check_output([sys.executable, "-c", program, *options], cwd=ROOT, text=True)
    assert output.count("valkey-glide is not installed") == 1
    assert "passed" not in output


@pytest.fixture
def offline(tmp_path):
    """`offline(*args)` runs Python in a copy of the benchmarks, with no TLS server to be found.

    Its `apt-get` fails, and adds a line to the file `attempts` each time.
    """
    for folder in ("bench", "tests/tools/servers"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("node"))
    shutil.copy(readme.README, tmp_path)
    scripts = {
        "apt-get": f"echo >>'{tmp_path}/attempts'; echo no network >&2; exit 100",
        # The benchmarks detect TLS by OpenSSL symbols in the server's file. This wrapper has none.
        "valkey-server": f"exec '{find_server()}' \"$@\"",
    }
    for name, script in scripts.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    dropped = ("BENCH_", "PYTEST_", "REDLOCK_SERVER")
    inherited = {name: text for name, text in os.environ.items() if not name.startswith(dropped)}

    def run(*args, **variables):
        environment = inherited | variables | {"PATH": str(tmp_path)}
        command = [sys.executable, *args]
        return subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True
        )

    return run


def test_without_a_tls_server_the_comparison_tries_one_download_and_skips(offline, tmp_path):
    done = offline("-m", "pytest", "-rs", "bench", "-k", "TLS")
    assert done.returncode == 0
    assert (tmp_path / "attempts").read_text() == "\n"
    assert done.stderr.count("Downloading Redis") == 1
    assert len(re.findall("no server with TLS.*no network", done.stdout)) == 1


def test_each_run_tries_one_download_for_all_sections_and_can_require_tls(offline, tmp_path):
    done = offline("-m", "bench", "--smoke", "zones", "hosted")
    assert (done.returncode, (tmp_path / "attempts").read_text()) == (0, "\n")
    done = offline("-m", "bench", "--smoke", "zones", BENCH_REQUIRE_TLS="1")
    assert (done.returncode, (tmp_path / "attempts").read_text()) == (1, "\n\n")
    assert "Failed: RuntimeError: no server with TLS" in done.stdout


def test_without_a_tls_server_the_drop_ins_are_still_measured_on_loopback(offline):
    done = offline("-m", "bench", "--smoke", "dropins")
    assert done.returncode == 0
    assert re.search(r"original +\| +Loopback \|\n", done.stdout)
    assert "Not measured: no server with TLS" in done.stdout


def test_a_download_that_hangs_ends_at_its_time_limit(tmp_path, monkeypatch):
    (tmp_path / "apt-get").write_text("#!/bin/sh\nexec sleep 60\n")
    (tmp_path / "apt-get").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    download = runpy.run_path(str(ROOT / "tests/tools/servers/run.py"))["apt_download"]
    monkeypatch.setitem(download.__globals__, "APT_LIMIT_S", 0.1)
    with pytest.raises(TimeoutError, match="did not finish"):
        download(("redis-server",), tmp_path)


def test_the_page_says_why_a_library_is_missing(tmp_path):
    Section("latency", items=[Omitted("x is not installed")]).save(tmp_path)
    assert page.body(Section.load(tmp_path, "latency")) == "Not measured: x is not installed."


@pytest.mark.parametrize("library", dict.fromkeys(refusals.SINGLE + refusals.REDLOCKS))
def test_each_benchmarked_library_returns_false_when_its_lock_is_refused(library):
    if library.missing:
        pytest.skip(library.missing)
    with LocalMasters(1) as servers, closing(library(servers.urls)) as client:
        assert client.pair("")
        servers[0].flush()
        assert not client.pair("")


def test_without_pytest_benchmark_the_error_gives_the_install_command():
    command = [sys.executable, "-m", "pytest", "bench", "-p", "no:benchmark"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "pip install -c requirements/pins.txt --group bench" in done.stderr


def test_a_crashed_benchmark_worker_process_raises_eof_error():
    with pytest.raises(EOFError):
        in_processes(2, lambda ready: ready() / 0)


def test_the_batching_c_client_deletes_every_key_with_one_script_per_chunk():
    with LocalMasters(1) as servers:
        FloorClock(servers.urls, 250, "coalescing").close()
        assert servers[0].keys() == []
        # The client checks one key, then warms up with 3 batches: 1 + 3 * 250 SETs. A script
        # releases up to 100 keys, so a batch needs 3: 1 + 3 * 3 EVALSHAs.
        assert info(servers[0])["cmdstat_set"].startswith("calls=751,")
        assert info(servers[0])["cmdstat_evalsha"].startswith("calls=10,")


def test_the_relay_delays_replies(masters):
    with delayed(masters.urls[:1], 20) as urls, redis.Redis.from_url(urls[0]) as client:
        client.ping()
        start = time.monotonic()
        assert client.echo("hello") == b"hello"
        assert time.monotonic() - start >= 0.02


def test_the_relay_can_delay_commands(masters):
    with (
        delayed(masters.urls[:1], 200, outward=0.5) as (url,),
        socket.create_connection(("127.0.0.1", urlsplit(url).port)) as sender,
        redis.Redis.from_url(masters.urls[0], socket_timeout=20) as direct,
    ):
        start = time.monotonic()
        sender.sendall(b"RPUSH outward 1\r\n")
        assert direct.blpop("outward", 10)
        assert time.monotonic() - start >= 0.1
        assert sender.recv(9) == b":1\r\n"
        assert time.monotonic() - start >= 0.2


def test_the_latency_relay_delays_each_server_independently(masters):
    with (
        delayed(masters.urls[:1] * 2, 60_000, 1) as (far, near),
        socket.create_connection(("127.0.0.1", urlsplit(far).port)) as waiting,
        redis.Redis.from_url(near, socket_timeout=20) as client,
    ):
        waiting.sendall(b"RPUSH relayed 1\r\n")
        assert client.blpop("relayed", 10)
        assert client.ping()
        assert not select.select([waiting], [], [], 0)[0]


def test_the_cpu_time_of_a_request_includes_its_work_and_the_workers_other_threads(monkeypatch):
    @asynccontextmanager
    async def lock_with_a_thread(name):
        await asyncio.to_thread(service.compute, 30_000)
        await asyncio.sleep(0.1)
        yield

    monkeypatch.setattr(service, "async_lock", lambda *_: lock_with_a_thread)
    setup = service.Setup(0, "async", ["any"], "any", 1, work_us=20_000)
    with service.service(setup, [], EFFORTS["smoke"]) as port:
        result = asyncio.run(service.requests(port, 0, 2, 0))
    assert result.pairs == 2
    # Counting the sleep, or the untimed requests, would at least double the result.
    assert 50_000 <= result.cpu_us < 100_000


def test_a_plot_has_its_longest_bar_first():
    rows = [plots.Bar("short", 1, "peer"), plots.Bar("long", 2, "ours")]
    assert re.findall(r">(\w+: \d)<", plots.bars("", rows)) == ["long: 2", "short: 1"]


@pytest.mark.parametrize(
    ("value", "target", "verdict"),
    [
        (0.8, {"at_least": 0.8}, "≥ 0.8, met"),
        (0.7999, {"at_least": 0.8}, "≥ 0.8, **missed** before rounding"),
        ([0.1, 0.9, 1], {"at_least": 0.8}, "≥ 0.8, met"),
        (41_200, {"at_most": 30_000}, "≤ 30,000, **missed**"),
        (0, {"at_most": 0}, "≤ 0, met"),
        ([], {"at_most": 1}, "≤ 1"),
        (1, {}, ""),
    ],
)
def test_a_figure_is_reported_as_met_or_missed_against_its_target(value, target, verdict):
    assert page.figure_row(Figure("", value, **target))[2] == verdict


CALLGRIND = """\
version: 1
events: Ir

ob=(1) /usr/lib/libpython3.11.so.1.0
fl=(1) ceval.c
fn=(1) eval
10 100
+2 20
cob=(2) /src/redlock_fast/_io/reactor/reactor.cpython-311-x86_64-linux-gnu.so
cfi=(2) reactor.c
cfn=(2) run
calls=3 7
* 9999

ob=(2)
fl=(2)
fn=(2)
5 30
cob=(1)
cfi=(1)
cfn=(3) PyEval_SaveThread
calls=4 9
+1 8888
fe=(3) other.c
-1 7

totals: 157
"""


def test_callgrind_costs_exclude_callees():
    profile = callgrind.parse(CALLGRIND)
    assert profile.modules == {"interpreter": 120, "redlock_fast._io.reactor.reactor": 37}
    assert profile.functions == {"eval": 120, "run": 37}
    assert profile.calls["PyEval_SaveThread"] == 4
