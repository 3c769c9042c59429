"""Each command behind twemproxy, which closes the connection at commands that it does not know."""

import shutil
import socket
import subprocess
import sys

import pytest
from support.command_line import call, cli, environment, start
from support.fakes import RESET
from support.helpers import HOUR, eventually

from redlock_fast import Redlock

__all__ = ["call", "cli", "environment", "start"]  # marks the imported fixtures as used

NUTCRACKER = shutil.which("nutcracker") or shutil.which("/usr/sbin/nutcracker")
# Of the commands that we send, those that twemproxy 0.5 does not know.
UNKNOWN = b"CLIENT CONFIG INFO PUBLISH PUBSUB SCAN SLOWLOG SUBSCRIBE TIME UNSUBSCRIBE".split()


@pytest.fixture(params=["imitated", pytest.param("real", marks=pytest.mark.extra)])
def url(request, masters, make_proxy, tmp_path):
    """The URL of a proxy in front of the first master."""
    if request.param == "imitated":
        proxy = make_proxy(masters[0])
        lines = [b"\r\n%s\r\n" % name for name in UNKNOWN]
        proxy.up.change = lambda data: RESET if any(line in data for line in lines) else data
        yield proxy.url
        return
    if NUTCRACKER is None:
        pytest.skip("needs twemproxy (apt install nutcracker)")
    with (
        socket.create_server(("127.0.0.1", 0)) as first,
        socket.create_server(("127.0.0.1", 0)) as second,
    ):
        port, stats_port = first.getsockname()[1], second.getsockname()[1]
    config = tmp_path / "nutcracker.yml"
    config.write_text(
        f"locks:\n  listen: 127.0.0.1:{port}\n  redis: true\n"
        f"  servers:\n  - {masters[0].address}:1\n"
    )

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    command = [NUTCRACKER, "-c", config, "-a", "127.0.0.1", "-s", str(stats_port), "-v", "0"]
    command += ["-o", tmp_path / "nutcracker.log"]  # only root may write Debian's default log
    with subprocess.Popen(command) as process:
        try:
            eventually(listens)
            yield f"redis://127.0.0.1:{port}"
        finally:
            process.kill()


def test_status_shows_each_kind_of_lock_and_release_ends_one(cli, url):
    with Redlock(url, owner="worker-7") as client:
        lock = client.acquire("report", HOUR)
        status, found, _ = cli([url], "status", "report", "--json")
        assert (status, found["verdict"], found["owner"]) == (0, "held", "worker-7")
        with client.read_lock("shared"), client.semaphore("api", 1):
            assert len(cli([url], "status", "shared", "--json")[1]["holders"]) == 1
            assert cli([url], "status", "api", "--limit", "1", "--json")[1]["held"] == 1
        assert cli([url], "release", "report", given=lock.detach())[0] == 0
    assert cli([url], "status", "report")[0] == 1


def test_masters_shows_the_latency_without_a_version(cli, url):
    status, (row,), _ = cli([url], "masters", "--json")
    assert (status, row["outcome"], row["version"]) == (0, "ready", None)
    assert row["ms"] > 0


def test_doctor_checks_what_it_can_and_names_the_rest(cli, url):
    status, findings, _ = cli([url], "doctor", "--json")
    found = {finding["check"]: finding["found"] for finding in findings}
    assert status == 1
    assert "eviction-unknown" in found
    assert "all but a lock" not in found["not-checked"]
    assert not found.keys() & {"unreachable", "permissions", "renamed-commands"}


def test_list_and_enroll_name_the_command_that_they_lack(cli, url):
    status, _, errors = cli([url], "list")
    assert status == 69
    assert "it refuses SCAN" in errors
    status, _, errors = cli([url], "enroll")
    assert status == 69
    assert "INFO" in errors


def test_bench_gets_its_locks(cli, url):
    status, figures, _ = cli([url], "bench", "--pairs", "20", "--json")
    assert (status, figures["pairs"], figures["failed"]) == (0, 20, 0)


@pytest.mark.extra
@pytest.mark.skipif(sys.platform != "linux", reason="run needs Linux")
def test_run_runs_its_command(call, url):
    assert call("run", "job", "--", "echo", "ran", REDLOCK_MASTERS=url)[:2] == (0, "ran\n")
