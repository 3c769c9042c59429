"""Real masters for tests, demos and benchmarks: n servers on this machine's loopback.

Contract: given a number, `LocalMasters` starts that many independent Redis or Valkey
servers, each on its own free port of 127.0.0.1 or on its own unix socket, without
persistence, and returns once every one of them has answered PING. Its verbs do to a
server what the world does to one: `kill` (SIGKILL), `pause` (SIGSTOP: it hangs, its
sockets stay open), `resume`, `restart` (empty, or with its data), `flush`. Each verb
returns when its effect is there, not when it was asked for, and within a bounded time.

Nothing is left behind. `stop` ends the servers and removes their directory; so does
dropping the last reference, and so does the end of the interpreter. If this process is
killed, a small reaper process does it. The servers are this process's: a forked child
may talk to them, but neither its verbs nor its end touch them.

`LocalSentinel` and `LocalCluster` start replicated deployments. `redirect` points an
application's own client at such servers, and `lose` makes a lock be lost at once.

    from redlock_fast import Redlock
    from redlock_fast.testing import LocalMasters

    with LocalMasters(5) as masters:
        client = Redlock(masters.urls)
        masters.pause(0)
        lock = client.acquire("lock:invoices", 10_000)  # four of five are a quorum

For pytest, `pytest_plugins = ["redlock_fast.testing"]` brings two fixtures:
`local_masters` (five fresh masters) and `make_local_masters` (as many as you like).
To run an application against such servers: `python -m redlock_fast.testing --help`.
(PYTEST_DONT_REWRITE: it may be imported before that line is read, and no warning then.)
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Protocol, Unpack

from redlock_fast.testing._clients import lose, redirect
from redlock_fast.testing._cluster import LocalCluster
from redlock_fast.testing._masters import LocalMasters
from redlock_fast.testing._program import find_server
from redlock_fast.testing._sentinel import LocalSentinel
from redlock_fast.testing._server import LocalMaster, ServerOptions

__all__ = [
    "LocalCluster",
    "LocalMaster",
    "LocalMasters",
    "LocalSentinel",
    "MakeLocalMasters",
    "find_server",
    "lose",
    "redirect",
]


class MakeLocalMasters(Protocol):
    """The type of the fixture `make_local_masters`."""

    def __call__(self, n: int = 5, **options: Unpack[ServerOptions]) -> LocalMasters:
        """Start masters; arguments and errors are `LocalMasters`' and its `start`'s."""


try:
    import pytest
except ImportError:
    pass  # no fixtures then; everything else works
else:

    @pytest.fixture
    def local_masters() -> Iterator[LocalMasters]:
        """Five fresh masters, stopped after the test."""
        with LocalMasters(5) as masters:
            yield masters

    @pytest.fixture
    def make_local_masters() -> Iterator[MakeLocalMasters]:
        """A function that starts masters, all of which are stopped after the test."""
        with ExitStack() as stack:
            yield lambda n=5, **options: stack.enter_context(LocalMasters(n, **options))
