"""`run` stops its command's processes although /proc hides them, or stderr is blocked."""

import os
import select
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.command_line import PROGRAM, environment, line_of, runs, start
from support.helpers import are_clean, eventually, in_time

__all__ = ["environment", "start"]  # marks the imported fixtures as used

pytestmark = pytest.mark.linux("run")

# Runs its arguments without capabilities, which would show all processes. So would the group root,
# unless the mount names another one.
HIDING = [
    *["unshare", "--map-root-user", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c"],
    'mount -t proc -o hidepid=2,gid=54321 proc /proc && setpriv --bounding-set=-all "$@"; exit',
    "sh",
]
# A process that is not dumpable is hidden even from its own user.
HIDDEN = """
import ctypes, signal, time
PR_SET_DUMPABLE = 4
assert ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, ctypes.c_ulong(0)) == 0
signal.signal(signal.SIGTERM, lambda *_: print("SIGTERM", flush=True))
print("hidden", flush=True)
time.sleep(60)
"""


@pytest.fixture
def start_hiding(environment):
    """A function that starts `run` with a shell's script, in which `"$@"` is the hidden program."""
    if not shutil.which("unshare") or subprocess.run([*HIDING, "true"], check=False).returncode:
        pytest.skip("needs unshare, setpriv, and root or unprivileged user namespaces")
    started = []

    def start(script):
        words = ["run", "job", "--ttl=3s", "--grace=1s", "--", "sh", "-c", script, "sh"]
        command = [*HIDING, *PROGRAM, *words, sys.executable, "-c", HIDDEN]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        started.append(subprocess.Popen(command, env=environment, text=True, **pipes))
        assert line_of(started[-1]) == "hidden"
        return started[-1]

    yield start
    for process in started:
        with process:
            process.kill()


@pytest.mark.extra
def test_run_stops_a_hidden_command_when_the_lock_is_lost(start_hiding, masters):
    process = start_hiding('exec "$@"')
    masters.flush_all()
    assert process.communicate(timeout=10)[0] == "SIGTERM\n"
    assert process.returncode == 79


@pytest.mark.extra
def test_run_ends_a_hidden_process_that_the_command_has_left_running(start_hiding, masters):
    process = start_hiding('"$@" & read line; exit 7')
    out, errors = process.communicate(timeout=10)
    assert (process.returncode, out) == (7, "SIGTERM\n")
    assert "left running are ended: 1" in errors
    assert are_clean(masters)


@pytest.fixture
def child():
    with subprocess.Popen(["sleep", "60"]) as process:
        yield process.pid
        process.kill()


def test_a_hidden_child_counts_only_if_it_may_be_signalled(child, monkeypatch):
    """Otherwise `run` would wait for another user's daemon, which it cannot end."""
    from redlock_fast._cli.commands.run.processes import descendants

    def refuse(pid, number):
        raise PermissionError

    with monkeypatch.context() as patch:
        patch.setattr(os, "listdir", lambda path: [])
        assert child in descendants()
        assert child not in descendants([child])
        patch.setattr(os, "kill", refuse)
        assert descendants() == []


def test_children_are_found_on_a_kernel_that_does_not_list_them(child, monkeypatch, tmp_path):
    from redlock_fast._cli.commands.run import processes

    monkeypatch.setattr(processes, "Path", lambda path: Path(tmp_path, "missing"))
    assert child in processes.descendants()


@pytest.mark.extra
@pytest.mark.parametrize("end", ["wait", "exit"])
def test_run_kills_all_processes_although_stderr_is_blocked(start, masters, end):
    script = f"trap '' TERM; cat /dev/zero >&2 & first=$!; sleep 60 & echo $first $!; {end}"
    process = start("run", "job", "--ttl=3s", "--grace=1s", "--", "sh", "-c", script)
    pids = line_of(process).split()
    assert select.select([process.stderr], [], [], 5)[0]
    masters.flush_all()
    eventually(lambda: not any(map(runs, pids)), in_time(3000))
    errors = process.communicate(timeout=10)[1]
    assert ("left running are ended: 2" in errors) is (end == "exit")
