"""Every public call works with ordinary arguments. The cases are in tests/tools/ordinary."""

import subprocess
import sys
from pathlib import Path

import pytest

RUN = Path(__file__).parents[1] / "tools/ordinary/run.py"

PLANTED = """
import os, runpy, sys, warnings
from redlock_fast import Redlock

Redlock.locked = lambda self, resource, colour=None: False
Redlock.owned = lambda self, lock: warnings.warn("planted")
Redlock.paint = lambda self: None
del sys.argv[0]
sys.path[0] = os.path.dirname(sys.argv[0])
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def run(*words):
    done = subprocess.run([sys.executable, *words], capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.extra
def test_each_parameter_works_by_keyword_and_by_position():
    status, output = run(RUN, "--brief")
    assert status == 0, output


@pytest.mark.slow
def test_all_argument_values_work_with_waits_and_holds_of_up_to_70_seconds():
    status, output = run(RUN, "--long")
    assert status == 0, output


@pytest.mark.extra
def test_the_checker_fails_on_a_wrong_result_a_warning_or_an_api_without_cases():
    status, output = run("-c", PLANTED, RUN, "threads/ask/*")
    assert status == 1
    assert "Redlock.locked()/keyword/held: Mismatch" in output
    assert "Redlock.owned()/keyword/free: UserWarning: planted" in output
    assert "Redlock.locked has no values for colour" in output
    assert "Redlock.paint has no scenario" in output
