"""`run --limit`, and `status` of semaphores and read locks."""

import json
import subprocess
import sys

import pytest
from support.helpers import HOUR, PATIENT

pytestmark = pytest.mark.extra
PROGRAM = [sys.executable, "-m", "redlock_fast"]


@pytest.fixture
def shell(masters, monkeypatch, tmp_path):
    (tmp_path / "patient.toml").write_text(f"master_timeout = {PATIENT}\nretries = 0")
    monkeypatch.setenv("REDLOCK_CONFIG", str(tmp_path / "patient.toml"))
    monkeypatch.setenv("REDLOCK_MASTERS", ",".join(masters.urls))
    return lambda *words: subprocess.run(
        [*PROGRAM, *words], capture_output=True, text=True, timeout=60, check=False
    )


def test_run_shares_permits_with_programs_and_with_a_nested_run(shell, client):
    run, status = ["run", "s", "--limit=2", "--try", "--"], ["status", "s", "--limit=2"]
    full = shell(*run, *PROGRAM, *run, *PROGRAM, *status)
    assert (full.returncode, full.stdout.splitlines()[0]) == (0, "s: 2 of 2 permits held")
    with client.semaphore("s", 2, HOUR, wait=10_000) as lock:
        half = shell(*status, "--json")
        assert half.returncode == 1
        assert json.loads(half.stdout)["permits"][lock.permit]["token"] == lock.token[:6]
        with client.semaphore("s", 2, HOUR, wait=10_000):
            assert shell(*run, "true").returncode == 75


@pytest.mark.parametrize("flags", [["--limit=0"], ["--limit=two"], ["--limit=2", "--fence"]])
def test_bad_limits(shell, flags):
    done = shell("run", "s", *flags, "--", "true")
    assert done.returncode == 64
    assert "--limit" in done.stderr


def test_status_counts_live_readers(shell, masters, client):
    with client.read_lock("res", HOUR), client.read_lock("res", HOUR):
        for master in masters:
            master.command("ZADD", "res", 1, "expired")
        assert shell("status", "res").stdout.startswith("res: held by 2 readers, ")
