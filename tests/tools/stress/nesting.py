"""Avoid the accepted deadlock of three extensions; see docs/internals/availability.md.

It needs a handler or finalizer that interrupts an extension, and extends or detaches other locks.
Only that call is left out. One that shares a lock with the interrupted call is still made.
"""

import contextlib
import threading

EXTENDING = "extend", "extend_many", "detach"  # `detach` waits in the queue of extensions too


class OpenExtensions:
    """For each thread or greenlet, the locks of its unfinished calls, as one set for each call."""

    def __init__(self):
        self.by_caller = {}  # a finalizer could find a `threading.local` half initialised

    def mine(self):
        return self.by_caller.setdefault(threading.get_ident(), [])

    def may_deadlock(self, locks):
        return bool(locks) and any(locks.isdisjoint(each) for each in self.mine() if each)

    @contextlib.contextmanager
    def during(self, locks):
        calls = self.mine()
        calls.append(locks)
        try:
            yield
        finally:
            calls.pop()


def extended_locks(target, member, arguments):
    """The locks that this call of the native API extends or detaches."""
    if member not in EXTENDING:
        return set()
    if hasattr(target, "locks"):
        return set(target.locks.values())
    return set(arguments.get("locks") or [arguments.get("lock", target)])
