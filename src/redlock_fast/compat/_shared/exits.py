"""What was released last reaches every master, though the program ends without closing a client.

The users of other packages close nothing: those have no such method.
"""

from __future__ import annotations

import atexit
import weakref

from redlock_fast import Redlock
from redlock_fast.compat._shared import native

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
        native.settle(client)
