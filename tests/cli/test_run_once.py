"""`run --min-hold` runs a scheduled job on one machine."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest
from support.command_line import PROGRAM, call, environment, line_of, start
from support.helpers import are_clean, closed_port

__all__ = ["call", "environment", "start"]  # marks the imported fixtures as used

pytestmark = [pytest.mark.linux("run"), pytest.mark.extra]

RUN = "run", "job", "--min-hold=2m"


def left_ms(masters):
    return sorted(master.command("PTTL", "job") for master in masters)[1]


def test_one_machine_runs_the_job_and_the_others_exit_in_silence(start, masters):
    processes = [start(*RUN, "--", "echo", "ran") for _ in range(3)]
    ends = sorted((*each.communicate(timeout=30), each.returncode) for each in processes)
    assert ends == [("", "", 75), ("", "", 75), ("ran\n", "", 0)]
    assert 60_000 < left_ms(masters) <= 120_000


@pytest.mark.parametrize("option", ["--try", "--wait=100ms"])
def test_a_later_machine_is_silent_however_it_waits(call, option):
    assert call(*RUN, "--", "true") == (0, "", "")
    assert call(*RUN, option, "--", "echo", "ran") == (75, "", "")


@pytest.mark.parametrize(
    ("command", "status"),
    [(["false"], 1), (["no-such-program"], 127), (["sh", "-c", "kill -9 $$"], -signal.SIGKILL)],
)
def test_a_failure_releases_the_lock(call, masters, command, status):
    assert call(*RUN, "--", *command)[0] == status
    assert are_clean(masters)


def test_a_job_that_dies_of_sigterm_releases_the_lock(start, masters):
    process = start(*RUN, "--", "sh", "-c", "echo; exec sleep 60")
    line_of(process)
    process.terminate()
    assert process.wait(30) == -signal.SIGTERM
    assert are_clean(masters)


# It exits with 0 at a signal, or when its input ends.
TRAPS = """
import os, select, signal
for number in signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1:
    if signal.getsignal(number) is not signal.SIG_IGN:
        signal.signal(number, lambda *_: os._exit(0))
print(flush=True)
while not select.select([0], [], [], 0.05)[0]:  # a signal just before a wait does not end it
    pass
"""
# Gives its standard input to `run` as a terminal, and undoes what the tests' shell has ignored.
LAUNCHER = """
import fcntl, os, signal, sys, termios
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
for number in signal.SIGHUP, signal.SIGINT, signal.SIGQUIT:
    signal.signal(number, signal.SIG_DFL)
os.execvp(sys.argv[1], sys.argv[1:])
"""


@pytest.fixture
def start_job(environment):
    """Starts a job that traps signals, on a terminal. Returns its process, and the keyboard."""
    with ExitStack() as stack:

        def start(*wrapper):
            keyboard, terminal = os.openpty()
            stack.callback(os.close, keyboard)
            stack.callback(os.close, terminal)
            job = *wrapper, *PROGRAM, *RUN, "--", sys.executable, "-c", TRAPS
            process = subprocess.Popen(
                [sys.executable, "-c", LAUNCHER, *job],
                env=environment,
                stdin=terminal,
                stdout=subprocess.PIPE,
                start_new_session=True,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            assert process.stdout.readline() == b"\n"
            return process, keyboard

        yield start


@pytest.mark.parametrize(
    ("send", "number", "is_finished"),
    [
        *((os.kill, each, False) for each in ("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM")),
        (os.killpg, "SIGTERM", False),
        (os.kill, "SIGUSR1", True),
    ],
)
def test_an_interrupted_job_keeps_its_lock_but_is_not_marked_as_finished(
    start_job, client, send, number, is_finished
):
    process, _ = start_job()
    send(process.pid, signal.Signals[number])
    assert process.wait(30) == 0
    assert bool(client.holder("job").finished) == is_finished


@pytest.mark.parametrize(("key", "is_finished"), [(b"\x03", False), (b"\x04", True)])
def test_ctrl_c_interrupts_a_job_but_the_end_of_its_input_does_not(
    start_job, client, key, is_finished
):
    process, keyboard = start_job()
    os.write(keyboard, key)
    assert process.wait(30) == 0
    assert bool(client.holder("job").finished) == is_finished


def test_an_ignored_sighup_does_not_interrupt_a_job(start_job, client):
    process, keyboard = start_job("sh", "-c", 'trap "" HUP; exec "$@"', "sh")
    process.send_signal(signal.SIGHUP)
    os.write(keyboard, b"\x04")
    assert process.wait(30) == 0
    assert client.holder("job").finished


def test_an_interrupted_job_whose_lock_was_lost_exits_with_79(start_job, masters):
    process, _ = start_job()
    for master in masters:
        master.command("SET", "job", "rival")
    process.terminate()
    assert process.wait(30) == 79


def test_a_job_that_outlasts_its_min_hold_releases_the_lock(call, masters):
    assert call("run", "job", "--min-hold=200ms", "--try", "--", "sleep", "0.3")[0] == 0
    assert are_clean(masters)


def test_an_outage_is_not_silent(call):
    with closed_port() as port:
        url = f"redis://127.0.0.1:{port}"
        status, _, errors = call(*RUN, "--wait=100ms", "--", "true", REDLOCK_MASTERS=url)
    assert status == 69
    assert "refused" in errors


@pytest.mark.parametrize(
    ("option", "why"),
    [
        ("--min-hold=0s", "--min-hold must be above 0"),
        ("--wait=2m", "--wait must be below --min-hold"),
        ("--limit=2", "--min-hold cannot be used with --limit"),
    ],
)
def test_options_that_cannot_work_are_refused(call, option, why):
    status, out, errors = call(*RUN, option, "--", "echo", "ran")
    assert (status, out) == (64, "")
    assert why in errors


def test_a_min_hold_above_the_max_ttl_of_a_quarantine_is_refused(call, tmp_path):
    (tmp_path / "locks.toml").write_text("quarantine = true")
    status, out, errors = call(*RUN, "--config", tmp_path / "locks.toml", "--", "echo", "ran")
    assert (status, out) == (64, "")
    assert "min_hold: 120000 ms is above this client's max_ttl" in errors
