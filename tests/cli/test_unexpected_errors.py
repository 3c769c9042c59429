"""An unexpected exception ends no command with 1, which says that a lock is free."""

import subprocess
import sys

import pytest

from redlock_fast.__main__ import COMMANDS, main

ARGUMENTS = {
    "status": ["job"],
    "release": ["job", "--token-fd", "0"],
    "run": ["job", "--", "true"],
}


@pytest.mark.parametrize("error", [KeyError("bug"), MemoryError()], ids=repr)
@pytest.mark.parametrize("command", COMMANDS)
def test_an_unexpected_exception_exits_70_with_its_traceback(monkeypatch, capfd, command, error):
    def fail(client):
        raise error

    words = [command, "--master", "redis://127.0.0.1:1", *ARGUMENTS.get(command, [])]
    monkeypatch.setattr(sys, "argv", ["redlock-fast", *words])
    monkeypatch.setattr("redlock_fast._cli.settings.parse_masters", fail)
    assert main() == 70
    errors = capfd.readouterr().err
    assert errors.startswith("redlock-fast: internal error\nTraceback")
    assert type(error).__name__ in errors


FAILS_AFTER_THE_FORK = """
import sys
from redlock_fast import Redlock
from redlock_fast.__main__ import main
Redlock.connect = lambda client: {}["bug"]
sys.exit(main())
"""


@pytest.mark.linux("run")
def test_run_exits_70_if_its_holder_process_fails_before_the_command_starts():
    words = ["run", "job", "--master", "redis://127.0.0.1:1", "--", "echo", "started"]
    program = [sys.executable, "-c", FAILS_AFTER_THE_FORK, *words]
    done = subprocess.run(program, capture_output=True, text=True, timeout=30)
    assert (done.returncode, done.stdout) == (70, "")
    assert "KeyError: 'bug'" in done.stderr
