"""Runs tests many times over, each time in a fork of one pytest process that has collected them.

A run then takes milliseconds instead of seconds, and may crash or hang. `Collected` starts that
process, with this module as its plugin.
"""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe

import pytest

COLLECTION_LIMIT_S = 120


class Collected:
    """A pytest process with these arguments, which waits for calls of `run`.

    Attributes:
        tests: the IDs of its tests, in their order. It has none if the collection failed.
    """

    def __init__(self, arguments, **options):
        self._pipe, theirs = Pipe()
        self._process = subprocess.Popen(
            [sys.executable, "-m", "pytest", "-qx", "--tb=no", f"-p{__name__}",
             "-pno:cacheprovider", f"--pipe={theirs.fileno()}", *arguments],
            pass_fds=[theirs.fileno()], start_new_session=True,
            stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            **options,
        )  # fmt: skip
        theirs.close()
        self._fork = None
        self.tests = []
        with suppress(EOFError):
            self.tests = self._pipe.recv() if self._pipe.poll(COLLECTION_LIMIT_S) else []

    def run(self, tests, variables, limit_s):
        """Run `tests` up to the first failure, with these variables added to the environment.

        A test that takes longer than `limit_s` has failed.

        Returns the reason of the failure or "", and the tests that this run began.
        """
        self._pipe.send((tests, variables))
        begun, reason = [], ""
        while True:
            if self._fork and not self._pipe.poll(limit_s):
                reason = reason or "hangs"
                _kill(self._fork)
            kind, value = self._pipe.recv()
            if kind == "forked":
                self._fork = value
            elif kind == "begun":
                begun.append(value)
            elif kind == "failed":
                reason = reason or value
            else:
                # Once the fork and its children are gone, `LocalMasters`'s reapers end the servers.
                _kill(self._fork)
                self._fork = None
                return reason or (f"exit status {value}" if value else ""), begun

    def close(self):
        _kill(self._fork)
        _kill(self._process.pid)
        self._process.wait()
        self._pipe.close()


def _kill(group):
    if group:
        with suppress(ProcessLookupError):
            os.killpg(group, signal.SIGKILL)


def pytest_addoption(parser):
    parser.addoption("--pipe", type=int, help="the descriptor on which `Collected` sends its runs")


def pytest_configure(config):
    config.pluginmanager.register(Forker(Connection(config.getoption("pipe"))))


class Forker:
    """The side of `Collected` that is inside pytest."""

    def __init__(self, pipe):
        self._pipe = pipe

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        """Return only in a fork, where pytest's own loop then runs the chosen tests."""
        items = {item.nodeid: item for item in session.items}
        self._pipe.send([] if session.testsfailed else list(items))
        while True:
            tests, variables = self._pipe.recv()
            os.environ.update(variables)
            if not (pid := os.fork()):
                break
            self._pipe.send(("ended", os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])))
        os.setsid()
        self._pipe.send(("forked", os.getpid()))
        session.items[:] = [items[test] for test in tests]

    def pytest_runtest_logstart(self, nodeid):
        self._pipe.send(("begun", nodeid))

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, item, call):
        # Ending here saves the report of a failure, which can take longer than the test.
        if call.excinfo and not call.excinfo.errisinstance(pytest.skip.Exception):
            self._pipe.send(("failed", call.excinfo.exconly().partition("\n")[0][:80]))
            os._exit(1)

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self, exitstatus):
        os._exit(exitstatus)
