"""`run` passes the environment and signals to its command, and detects a nested `run`."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.command_line import PROGRAM, call, environment, line_of, start
from support.helpers import eventually

__all__ = ["call", "environment", "start"]  # marks the imported fixtures as used

pytestmark = [
    pytest.mark.extra,
    pytest.mark.skipif(sys.platform != "linux", reason="run needs Linux"),
]

PRINT_SIGNALS = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
for number in signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU:
    signal.signal(number, print)
print(flush=True)
while received := signal.sigtimedwait(signal.valid_signals(), 30):
    print(received.si_signo, flush=True)
"""


@pytest.mark.parametrize("locale", [{}, {"LC_CTYPE": "C"}], ids=str)
def test_run_changes_the_environment_only_by_adding_its_four_variables(environment, locale):
    kept = ("PATH", "PYTHONPATH", "LD_PRELOAD", "ASAN_OPTIONS", "REDLOCK_MASTERS", "REDLOCK_CONFIG")
    env = {name: environment[name] for name in kept if name in environment}
    env |= {"odd.name": "caf\udce9=\n", "EMPTY": "", **locale}
    alone, locked = (
        set(subprocess.check_output([*wrapper, "env", "-0"], env=env).split(b"\0"))
        for wrapper in ((), (*PROGRAM, "run", "job", "--"))
    )
    changed = sorted(entry.partition(b"=")[0] for entry in alone ^ locked)
    assert changed == [b"REDLOCK_DEADLINE", b"REDLOCK_FENCE", b"REDLOCK_NAME", b"REDLOCK_TOKEN_FD"]


def test_run_passes_the_token_descriptor_even_without_memfd_create(environment):
    code = "import os, runpy; vars(os).pop('memfd_create', 0)"
    code += "; runpy.run_module('redlock_fast', {}, '__main__')"
    words = ["run", "job", "--", "sh", "-c", "cat /dev/fd/$REDLOCK_TOKEN_FD"]
    assert len(subprocess.check_output([sys.executable, "-c", code, *words], env=environment)) == 40


def test_run_forwards_every_catchable_signal_once(start):
    process = start("run", "job", "--", sys.executable, "-c", PRINT_SIGNALS)
    line_of(process)
    for number in sorted(signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD}):
        process.send_signal(number)
        assert line_of(process) == str(number)


def test_run_is_suspended_and_resumed_together_with_the_command(start):
    process = start("run", "job", "--", "sh", "-c", "echo $$; exec sleep 60")
    status = Path(f"/proc/{line_of(process)}/status")
    for number in signal.SIGTSTP, signal.SIGTTIN:
        process.send_signal(number)
        assert os.WSTOPSIG(os.waitpid(process.pid, os.WUNTRACED)[1]) == number
        eventually(lambda: "stopped" in status.read_text())
        process.send_signal(signal.SIGCONT)
        eventually(lambda: "stopped" not in status.read_text())
    process.send_signal(signal.SIGALRM)
    assert process.wait(10) == -signal.SIGALRM


@pytest.mark.parametrize(
    "inner",
    [
        ["job"],
        ["job", "--try"],
        ["other", "--", *PROGRAM, "run", "job"],
    ],
)
def test_a_nested_run_of_the_same_lock_exits_75_with_an_explanation(call, inner):
    status, out, errors = call("run", "job", "--", *PROGRAM, "run", *inner, "--", "echo")
    assert (status, out) == (75, "")
    assert "'job' is held by an enclosing" in errors


def test_a_nested_run_of_the_same_name_in_another_database_succeeds(call, masters):
    inner = ("run", "job", "--master", f"{masters.addresses[0]}/1", "--", "echo", "ran")
    assert call("run", "job", "--", *PROGRAM, *inner) == (0, "ran\n", "")


@pytest.mark.parametrize(
    ("words", "status"),
    [
        ("status job <&- >&- 2>&-", 1),
        ("masters --json >&-", 0),
        ("--version >&-", 0),
        ("status 2>&-", 64),
        ("status 2>/dev/full", 64),
        ("status job >/dev/full", 64),
        ("status job 1</dev/null", 64),
    ],
)
def test_closed_or_full_standard_streams_give_a_defined_exit_status_and_no_traceback(
    environment, words, status
):
    environment.pop("PYTHONUNBUFFERED", None)
    shell = ["sh", "-c", f'"$@" {words}', "sh", *PROGRAM]
    done = subprocess.run(shell, env=environment, capture_output=True, check=False)
    assert done.returncode == status
    assert b"Exception" not in done.stderr
