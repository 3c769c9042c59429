"""Callers share clients, locks, blocks and drop-ins at random. See tests/tools/stress."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.helpers import needs_gevent

pytestmark = [pytest.mark.extra, pytest.mark.linux("the stress test's signals")]

RUN = Path(__file__).parents[2] / "tools/stress/run.py"
PLANTED = """
import os, resource, signal, sys

if sys.argv[0].endswith("{file}"):
    import redlock_fast
    from redlock_fast import Redlock

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    {bug}
"""
QUIET_SEED = "1845"  # threads over TCP, which call all methods often


def run(*words, **env):
    command = [sys.executable, RUN, *words]
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ | env)
    return done.returncode, done.stdout + done.stderr


def run_with(folder, file, bug):
    (folder / "sitecustomize.py").write_text(PLANTED.format(file=file, bug=bug))
    path = os.pathsep.join([str(folder), *sys.path])
    return run("--seed", QUIET_SEED, "--repeat", "--time", "20", PYTHONPATH=path)


@pytest.mark.parametrize(
    "style", ["threads", "asyncio", pytest.param("gevent", marks=needs_gevent)]
)
def test_no_call_crashes_hangs_or_raises_an_undocumented_error_on_any_transport(style):
    status, output = run("--seed", "0", "--styles", style, "--trials", "3", "--each", "0.7")
    assert status == 0, output
    assert "3 trials, 0 failed" in output


@pytest.mark.parametrize(
    ("bug", "report"),
    [
        ("Redlock.paint = lambda self: os.kill(os.getpid(), signal.SIGSEGV)", "status -11"),
        ("Redlock.paint = lambda self: None.colour", "raised AttributeError"),
    ],
    ids=["crash", "undocumented error"],
)
@pytest.mark.slow
def test_a_new_method_is_called_and_its_failure_names_the_seed(tmp_path, bug, report):
    status, output = run_with(tmp_path, "program.py", bug)
    assert status == 1
    assert report in output
    assert f"--seed {QUIET_SEED} --repeat" in output


def test_a_new_parameter_or_class_without_values_fails_the_run(tmp_path):
    bug = "Redlock.paint = lambda self, colour: 0; redlock_fast.Brush = type('Brush', (), {})"
    status, output = run_with(tmp_path, "run.py", f"{bug}; redlock_fast.__all__ += ['Brush']")
    assert status == 1
    assert "has no values for colour" in output
    assert "redlock_fast.Brush is in no Api" in output
