"""A signal handler can fork between any two steps of a call. The child sends nothing (rule 8).

A handler runs only within Python code. So these tests fork wherever such a function is entered or
left, which a profile function reports. Each child goes on with the call, then exits.
"""

import contextlib
import dataclasses
import inspect
import os
import signal
import sys
import traceback
from collections import Counter

import pytest
from support.facades import HANG_S
from support.helpers import HOUR, all_have, ask, descriptors, eventually

import redlock_fast._locking

LOCKING = os.path.dirname(redlock_fast._locking.__file__)
# The plans, and the Python code that compiled modules call on their way.
FILES = LOCKING, contextlib.__file__, dataclasses.__file__
# On a busy machine, the forks of a waiter's poll outlast its pause. Without a limit, it would only
# poll, and never subscribe.
MAX_FORKS_PER_STEP = 12


class Forks:
    """Runs one call of either facade, and forks at each of its steps.

    Attributes:
        reports: what each child found wrong, or "".
    """

    def __init__(self, api, masters, restart_limit):
        self.api, self.restart_limit = api, restart_limit
        self.ends = [f" to ('127.0.0.1', {port})" for port in masters.ports]
        self.pipe = None  # in a child: to its parent
        self.known = {}  # in a child: the sockets that it began with
        self.has_begun = False
        self.visits = Counter()
        self.reports = []

    def start(self, function, *args, **options):
        """Start the call in a thread or task, and return a future."""

        def in_thread():
            with self._forking():
                return function(*args, **options)

        async def in_task():
            with self._forking():
                result = function(*args, **options)
                return await result if inspect.isawaitable(result) else result

        return self.api.start(in_thread if self.api.module is redlock_fast else in_task)

    def call(self, function, *args, **options):
        future = self.start(function, *args, **options)
        self.wait(future.done)
        return future.result()

    def wait(self, predicate):
        """Wait until `predicate()` is true. Only time without a new fork counts as a hang.

        A call can fork over 100 times, and each fork is slow in a large or sanitized process.
        """
        while not predicate():
            count = len(self.reports)
            self.restart_limit()
            eventually(lambda count=count: len(self.reports) > count or predicate(), HANG_S)

    @contextlib.contextmanager
    def _forking(self):
        report, self.has_begun = "", False
        sys.setprofile(self._fork)
        try:
            yield
        except BaseException as error:
            if not isinstance(error, RuntimeError):
                report = traceback.format_exc()
            raise
        finally:
            sys.setprofile(None)
            if self.pipe is not None:
                opened = [ends for name, ends in descriptors().items() if name not in self.known]
                if any(end in each for each in opened for end in self.ends):
                    report += "has connected"
                os.write(self.pipe, report.encode())
                os._exit(0)

    def _fork(self, frame, event, _):
        # Before its first plan, a call has not chosen its connections, so a child may use its own.
        files = FILES if self.has_begun else LOCKING
        if event.startswith("c_") or not frame.f_code.co_filename.startswith(files):
            return
        self.has_begun = True
        step = frame.f_code, frame.f_lineno, event
        self.visits[step] += 1
        if self.visits[step] > MAX_FORKS_PER_STEP:
            return
        reader, writer = os.pipe()
        if not (pid := os.fork()):
            sys.setprofile(None)
            self.pipe, self.known = writer, descriptors()
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(5)
            return
        os.close(writer)
        with open(reader) as pipe:
            report = pipe.read() + ("hangs or crashes" if os.waitpid(pid, 0)[1] else "")
        self.reports.append(report and f"{frame.f_code.co_name}:{frame.f_lineno}: {report}")


@pytest.fixture
def forks(api, masters, restart_limit):
    forks = Forks(api, masters, restart_limit)
    yield forks
    assert forks.reports
    assert list(filter(None, forks.reports)) == []


@pytest.mark.extra
@pytest.mark.versions
def test_a_child_does_not_delete_the_keys_of_a_group_that_waits(api, masters, forks):
    client, rival = api.client(masters), api.client(masters)
    blocker = api.call(rival.acquire, "b", HOUR)

    def body():
        if forks.pipe is None:
            assert sum(ask(each, "EXISTS", "a") for each in masters) >= 2

    block = forks.start(api.within, client.lock_all(["a", "b"], HOUR, wait=HOUR), body)
    forks.wait(lambda: ask(masters[0], "PUBSUB", "NUMSUB", "b:released")[1])
    # In asyncio, the release runs on the waiter's thread, so its steps fork too.
    release = api.start(blocker.release)
    forks.wait(lambda: release.done() and block.done())
    release.result()
    block.result()


def test_a_child_does_not_change_the_token_of_a_lock_that_is_detached(api, masters, forks):
    lock = api.call(api.client(masters).acquire, "res", HOUR)
    assert api.call(lock.extend)
    all_have(masters, "res", forks.call(lock.detach))


@pytest.mark.extra
@pytest.mark.versions
def test_a_child_does_not_adopt_or_release_by_token(api, masters, forks):
    client = api.client(masters)
    token = api.call(api.call(client.acquire, "res", HOUR).detach)

    def body():
        if forks.pipe is None:
            all_have(masters, "res", token)

    forks.call(api.within, client.adopted_lock("res", token, HOUR), body)
    token = api.call(api.call(client.acquire, "res", HOUR).detach)
    assert forks.call(client.release_token, "res", token)


@pytest.mark.extra
@pytest.mark.versions
@pytest.mark.sampled
@pytest.mark.parametrize(
    "make",
    [
        lambda client: client.read_lock("res", HOUR, wait=HOUR),
        lambda client: client.semaphore("res", 2, HOUR, wait=HOUR),
    ],
    ids=["reader", "permit"],
)
def test_a_child_takes_no_other_kind_of_lock(api, masters, forks, make):
    assert forks.call(api.within, make(api.client(masters)), os.getpid) == os.getpid()
