"""Servers that the tests of one process share, reset before each test.

Starting a server costs twenty times as much as resetting one. Only servers without options are
shared.
"""

import os
from collections import defaultdict
from contextlib import ExitStack, contextmanager, suppress

import hiredis
import pytest

from redlock_fast.testing import LocalMasters

# Kill the connections first, so that a command that is still unread cannot run after the flush.
RESET = (
    ("CLIENT", "UNPAUSE"),
    ("CLIENT", "KILL", "TYPE", "normal"),
    ("CLIENT", "KILL", "TYPE", "pubsub"),
    ("FLUSHALL",),
    ("SCRIPT", "FLUSH"),
    ("ACL", "LOG", "RESET"),
    ("SLOWLOG", "RESET"),
)
# Queries for the state that RESET does not restore. A server is restarted if that has changed.
STATE = ("CONFIG", "GET", "*"), ("ACL", "LIST"), ("ROLE",)


def reset(master):
    """Empty a server, and return its configuration, users and role; None if it cannot be reset."""
    master.resume()
    if master.running and not any(master._data.iterdir()):
        with suppress(OSError, ValueError):
            replies = master._ask(*RESET, *STATE, ("CONFIG", "RESETSTAT"), limit_s=2)
            if not any(isinstance(reply, hiredis.ReplyError) for reply in replies):
                config, users, role, _ = replies[len(RESET) :]
                return dict(zip(config[::2], config[1::2], strict=True)), users, role
    return None


class Pool:
    """Reusable sets of servers, grouped by the number of servers in a set."""

    def __init__(self):
        self._idle = defaultdict(list)
        self._initial = {}  # for each set, the state of each server after its start

    @contextmanager
    def lend(self, n):
        """Lend a set of `n` servers, empty and with their initial configuration."""
        self._pause_idle(n)
        if self._idle[n]:
            masters = self._idle[n].pop()
            for master, initial in zip(masters, self._initial[masters], strict=True):
                if reset(master) != initial:
                    master.restart()
        else:
            masters = LocalMasters(n).start()
            self._initial[masters] = [reset(master) for master in masters]
        keeper = masters._keeper
        try:
            yield masters
        finally:
            if masters._keeper is keeper:
                self._idle[n].append(masters)
            else:  # the test has stopped this set of servers, so drop it from the pool
                masters.stop()
                del self._initial[masters]

    def _pause_idle(self, wanted):
        """Pause unused servers, whose timers would cost seconds of CPU time over a test run."""
        for n, sets in self._idle.items():
            for masters in sets[:-1] if n == wanted else sets:
                for master in masters:
                    if master.running:
                        master.pause()

    def descriptors(self):
        """The sockets that reserve the servers' ports, named as in `helpers.descriptors`."""
        held = [sock for masters in self._initial for sock in masters._keeper._held.values()]
        return {f"socket:[{os.fstat(sock.fileno()).st_ino}]" for sock in held}

    def close(self):
        for masters in self._initial:
            masters.stop()


@pytest.fixture(scope="session")
def server_pool():
    pool = Pool()
    yield pool
    pool.close()


@pytest.fixture
def make_local_masters(server_pool):
    """Replaces the public fixture of this name: takes servers from the pool where it can."""
    with ExitStack() as stack:
        yield lambda n=5, **options: stack.enter_context(
            LocalMasters(n, **options) if options else server_pool.lend(n)
        )
