"""After SIGTERM to `run`, a job under a shell gets it too, and cleans up under the lock."""

import os
import signal
import sys
import time

import psutil
import pytest
from support.command_line import environment, line_of, runs, start
from support.helpers import are_clean, eventually

__all__ = ["environment", "start"]  # marks the imported fixtures as used

pytestmark = [pytest.mark.linux("run"), pytest.mark.extra]

# Reports each SIGTERM, and ends at SIGUSR1. With "deaf", it ignores SIGTERM after the first.
JOB = """
import os, signal, sys

def report(*_):
    if "deaf" in sys.argv:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.write(1, b"SIGTERM\\n")

signal.signal(signal.SIGTERM, signal.SIG_IGN if "ignores" in sys.argv else report)
signal.signal(signal.SIGUSR1, lambda *_: sys.exit("cleaned"))
signal.alarm(60)
os.write(1, b"%d\\n" % os.getpid())
while True:
    signal.pause()
"""
# In each, "$@" is the job.
SCRIPTS = {
    "a shell": '"$@" && echo',
    "two shells": """sh -c '"$@"; echo' sh "$@"; echo""",
    "a script with a trap": """sh -c 'trap "exit 1" TERM; "$@"' sh "$@"; echo""",
    "timeout": """exec timeout --foreground 1h sh -c '"$@"; echo' sh "$@" """,
    "a trap that does not pass it on": """trap 'exit 1' TERM; "$@" & wait""",
}


@pytest.fixture
def terminated(start):
    """A function that starts `run` with a script, and sends it SIGTERM once the job runs."""

    def terminated(script, *words):
        job = sys.executable, "-S", "-c", JOB, *words
        process = start("run", "job", "--ttl=3s", "--", "sh", "-c", script, "sh", *job)
        pid = int(line_of(process))
        process.terminate()
        return process, pid

    return terminated


@pytest.mark.parametrize(
    ("script", "word"),
    [*((script, "") for script in SCRIPTS.values()), (SCRIPTS["a shell"], "deaf")],
    ids=[*SCRIPTS, "a handler that ignores further signals"],
)
def test_the_job_gets_sigterm_once_and_keeps_the_lock(terminated, masters, script, word):
    process, pid = terminated(script, word)
    assert line_of(process) == "SIGTERM"
    time.sleep(1.2)  # other leftovers get SIGKILL within 0.75 s
    assert process.poll() is None
    assert not are_clean(masters)
    os.kill(pid, signal.SIGUSR1)
    assert process.communicate(timeout=30) == ("", "cleaned\n")
    assert are_clean(masters)


@pytest.mark.timing
def test_the_job_may_clean_up_if_its_shell_dies_of_sigterm_before_that_is_relayed(start, masters):
    """That happens if the whole process group gets the signal."""
    job = sys.executable, "-S", "-c", JOB
    process = start("run", "job", "--", "sh", "-c", SCRIPTS["a shell"], "sh", *job)
    pid = int(line_of(process))
    shell = psutil.Process(pid).parent()
    shell.terminate()
    eventually(lambda: not shell.is_running())
    process.terminate()
    time.sleep(4)  # other leftovers get SIGKILL within 3 s
    assert not are_clean(masters)
    os.kill(pid, signal.SIGUSR1)
    assert process.communicate(timeout=30)[1] == "cleaned\n"
    assert are_clean(masters)


def test_a_job_that_cleans_up_is_killed_if_the_lock_is_lost(terminated, masters):
    process, pid = terminated(SCRIPTS["a shell"])
    assert line_of(process) == "SIGTERM"
    masters.flush_all()
    assert process.wait(30) == 79
    assert not runs(pid)


def test_sigkill_ends_a_job_that_cleans_up_for_ever(terminated, masters):
    process, pid = terminated(SCRIPTS["a shell"])
    assert line_of(process) == "SIGTERM"
    process.kill()
    eventually(lambda: not runs(pid) and are_clean(masters))


@pytest.mark.parametrize("shells", ["a shell", "two shells"])
def test_a_leftover_that_ignores_sigterm_does_not_keep_the_lock(terminated, masters, shells):
    process, pid = terminated(SCRIPTS[shells], "ignores")
    assert process.wait(20) == -signal.SIGTERM
    assert not runs(pid)
    assert are_clean(masters)


PARENT = """
import signal, subprocess
signal.signal(signal.SIGTERM, lambda *_: print("SIGTERM", flush=True))
worker = subprocess.Popen(["sleep", "3"])
print("started", flush=True)
print(worker.wait())
"""


@pytest.mark.parametrize("script", ['exec "$@"', '"$@"; echo'], ids=["command", "orphan"])
def test_a_worker_gets_no_signal_while_its_parent_lives(start, script):
    process = start("run", "job", "--", "sh", "-c", script, "sh", sys.executable, "-c", PARENT)
    assert line_of(process) == "started"
    process.terminate()
    assert process.communicate(timeout=30)[0] == "SIGTERM\n0\n"
