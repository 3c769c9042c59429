"""The tools behind `make sweep` and `make regressions` detect deliberately injected bugs."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import redlock_fast

pytestmark = [pytest.mark.extra, pytest.mark.linux("the sweep's signals")]

TOOLS = Path(__file__).parents[1] / "tools"
ENTER = "enter/threads/warm/alone/one/tcp/"

# Python imports sitecustomize at startup. This one injects `bug` only into program.py, the client
# that the sweep runs for each case.
SITECUSTOMIZE = """
import os, resource, signal, sys

if sys.argv[0].endswith("program.py"):
    import redlock_fast.asyncio
    from redlock_fast import Redlock

    def change_lock(facade, **forced):
        real = facade.lock
        facade.lock = lambda *args, **options: real(*args, **options | forced)

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with open(__file__ + ".runs", "a") as runs:
        run = runs.tell()
        runs.write(".")
    {bug}
"""
SEGFAULT = "os.kill(os.getpid(), signal.SIGSEGV)"
FAILED_CALL = "Redlock.close = lambda self: False"


def tree_with(bug, tree):
    (tree / "src").mkdir(parents=True)
    (tree / "src/redlock_fast").symlink_to(Path(redlock_fast.__file__).parent)
    (tree / "src/sitecustomize.py").write_text(SITECUSTOMIZE.format(bug=bug))
    return tree


def run(tool, *arguments, **env):
    command = [sys.executable, TOOLS / tool / "run.py", "--seed=0", *arguments]
    done = subprocess.run(command, env=os.environ | env, stdout=subprocess.PIPE, text=True)
    return done.returncode, done.stdout


@pytest.fixture
def sweep(tmp_path):
    return lambda bug, *cases: run("sweep", *cases, PYTHONPATH=f"{tree_with(bug, tmp_path)}/src")


@pytest.mark.parametrize("crash", [SEGFAULT, "Redlock.close = lambda: None"], ids=["segv", "type"])
def test_a_crash_that_would_not_repeat_fails_the_sweep(sweep, crash):
    status, output = sweep(f"if run == 0: {crash}", ENTER + "none@idle")
    assert status == 1
    assert "\n    crash: " in output
    assert "sweep: 0 passed" in output


def test_a_failed_call_that_does_not_repeat_is_intermittent(sweep):
    status, output = sweep(f"if run == 0: {FAILED_CALL}", ENTER + "none@idle")
    assert status == 0
    assert "sweep: 0 passed, 0 not struck, 0 excused, 1 intermittent" in output


@pytest.mark.timing
def test_excused_failures_and_faults_that_never_trigger_are_not_counted_as_passes(sweep):
    faults = "none@idle", "none@idle+reset@subscribed", "pause3@sent"
    status, output = sweep("pass", *(ENTER + fault for fault in faults))
    assert status == 0
    assert "sweep: 1 passed, 1 not struck, 1 excused, 0 intermittent" in output


def test_the_fault_sweep_fails_if_a_task_is_not_cancelled_when_its_lock_is_lost(sweep):
    bug = "change_lock(redlock_fast.asyncio.Redlock, cancel=False)"
    status, output = sweep(bug, "--once", "loss/asyncio/warm/alone/one/tls/none@idle")
    assert status == 1
    assert "\n    not-cancelled: " in output


@pytest.mark.timing
def test_the_fault_sweep_fails_if_close_does_not_outlast_a_short_outage(sweep):
    bug = "import atexit; Redlock.close = lambda self: atexit.register(os._exit, 0)"
    status, output = sweep(bug, "--once", "close/threads/warm/alone/one/tls/outage@idle")
    assert status == 1
    assert "\n    key-left: " in output


def test_the_fault_sweep_fails_if_a_key_is_still_missing_after_the_manuals_limit(sweep):
    case = "renewed/threads/warm/alone/three_far/tcp/silence@idle"
    status, output = sweep("change_lock(Redlock, renew=False)", "--once", case)
    assert status == 1
    age = re.search(r"key-missing: healthy server 0 lacks the key ([\d.]+) s", output)[1]
    assert float(age) >= 7


def test_a_planted_renewal_bug_fails_the_sweep_with_two_holders(sweep):
    bug = (
        "change_lock(Redlock, renew=False); sys.path.append(os.path.dirname(sys.argv[0])); "
        "import callers; callers.Native.remaining = lambda *_: 1000"
    )
    status, output = sweep(bug, "renewal/threads/warm/alone/three_near/tcp/none@idle")
    assert status == 1
    assert "two-holders: subject was granted" in output


def test_the_comparison_lists_what_fails_only_in_the_new_build(tmp_path):
    old = tree_with(f"if 'none@' in sys.argv[1]: {FAILED_CALL}", tmp_path / "old")
    new = tree_with(FAILED_CALL, tmp_path / "new")
    status, output = run("regressions", old, "--new", new, ENTER + "none@*", ENTER + "close@idle")
    assert status == 1
    assert f"REGRESSED {ENTER}close@idle" in output
    assert f"WORK IN NEITHER {ENTER}none@" in output
    assert "sweep: 0 work, 0 excused, 1 work in neither, 0 intermittent, 1 regressed" in output
