"""Tests of the test suite's own tools: its checks for hangs and leaks, its order and servers."""

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from support.guards import strays
from support.helpers import eventually
from support.pool import Pool

SUITE = """
import subprocess, threading, time
from support.pool import server_pool

def start():
    child = subprocess.Popen(["sleep", "600"])
    with open("pids", "a") as pids:
        print(child.pid, file=pids)
    return child

def test_waits_for_a_child():
    with start():
        pass

def test_waits_for_an_event():
    threading.Event().wait()

def test_leaves_a_child():
    start()

def test_hangs_after_a_restart(restart_limit):
    restart_limit()
    threading.Event().wait()

def test_passes(restart_limit):
    for _ in range(25):
        restart_limit()
        time.sleep(0.1)
"""


@pytest.mark.extra
def test_a_test_that_hangs_or_leaks_a_process_fails_and_the_run_continues(tmp_path):
    (tmp_path / "test_it.py").write_text(SUITE)
    path = os.pathsep.join([str(Path(__file__).parents[1]), *sys.path])
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "support.guards", "--limit=2", "--tb=no", "-vv"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": path, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )
    for name in "waits_for_a_child", "waits_for_an_event", "hangs_after_a_restart":
        assert f"FAILED test_it.py::test_{name} - Failed: hangs" in done.stdout
    assert "ERROR test_it.py::test_leaves_a_child - Failed: left behind: sleep 600" in done.stdout
    assert "test_passes PASSED" in done.stdout
    pids = [int(pid) for pid in (tmp_path / "pids").read_text().split()]
    assert len(pids) == 2
    assert all(psutil.Process(pid).status() == "zombie" for pid in filter(psutil.pid_exists, pids))


def test_a_child_without_a_command_line_counts_as_left_behind_until_it_ends(monkeypatch):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        with monkeypatch.context() as patch:
            patch.setattr(psutil.Process, "cmdline", lambda _: [])  # as it is during exec
            assert [process.pid for process in strays({child.pid})] == [child.pid]
        child.stdin.close()
        eventually(lambda: psutil.Process(child.pid).status() == "zombie")
        assert not strays({child.pid})


@pytest.mark.extra
def test_a_seed_gives_the_same_tests_another_order_that_a_part_of_them_keeps():
    def order(*arguments):
        command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *arguments]
        lines = subprocess.check_output(command, cwd=Path(__file__).parents[2], text=True)
        return [line for line in lines.splitlines() if "::" in line]

    files = "tests/project/test_guards.py", "tests/unit/config/test_tls_options.py"
    usual, shuffled = order(*files), order("--shuffle=1", *files)
    assert shuffled != usual
    assert sorted(shuffled) == sorted(usual)
    assert order("--shuffle=1", files[0]) == [test for test in shuffled if files[0] in test]


@pytest.mark.parametrize(
    ("command", "restarts"),
    [
        ("SET key value", False),
        ("CLIENT PAUSE 60000 WRITE", False),
        ("CONFIG SET maxmemory 1", True),
        ("CONFIG SET requirepass secret", True),
        ("ACL SETUSER other", True),
        ("SAVE", True),
    ],
)
def test_the_server_pool_resets_keys_config_acl_and_scripts_between_tests(command, restarts):
    def state(master):
        return master.keys(), master.command("CONFIG GET maxmemory"), master.command("ACL LIST")

    pool = Pool()
    try:
        with pool.lend(1) as (master,):
            pid, before = master.pid, state(master)
            sha = master.command("SCRIPT", "LOAD", "return 1")
            master.command(*command.split())
        with pool.lend(1) as (master,):
            assert (master.pid != pid) == restarts
            assert b"script|load" not in master.command("INFO", "commandstats")
            assert state(master) == before
            assert master.command("SCRIPT", "EXISTS", sha) == [0]
            assert master.command("SET", "key", "value") == b"OK"
    finally:
        pool.close()
