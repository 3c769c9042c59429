"""What was released last reaches every master, though the program ends without closing a client.

The users of other packages close nothing: those have no such method.
"""

from __future__ import annotations

import atexit
import weakref

from redlock_fast import Redlock
from redlock_fast._platform.system import now_ns
from redlock_fast._protocol.rules import NS_PER_MS

_open: weakref.WeakSet[Redlock] = weakref.WeakSet()


def settle_at_exit(client: Redlock) -> None:
    """Have this client's deletions answered before the interpreter ends."""
    _open.add(client)


@atexit.register
def _settle_all() -> None:
    """Takes a client's `master_timeout` at most.

    Closes nothing: a daemon thread may be in a call.
    """
    for client in list(_open):
        driver = client._driver
        end_ns = now_ns() + driver.fleet.master_timeout_ns
        while not driver.closed and driver.fleet.unsettled and now_ns() < end_ns:
            driver.last_call(5 * NS_PER_MS)
