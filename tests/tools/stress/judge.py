"""Decide what fails a trial, besides a crash or a hang.

That is an undocumented error, two holders or adopters, or work repeated within its `min_hold`.
"""

import logging
import os
import re
import sys
import threading
import time
import traceback
import weakref

import redis

from redlock_fast import RedlockError
from redlock_fast.compat import aioredlock, pottery, python_redis_lock, redlock, redlock_py

ERRORS = (
    RedlockError,
    redis.RedisError,
    *(
        each
        for module in (aioredlock, pottery, python_redis_lock, redlock, redlock_py)
        for each in map(vars(module).get, module.__all__)
        if isinstance(each, type) and issubclass(each, Exception)
    ),
)
# The documented refusals that have a built-in class.
REFUSALS = {
    ValueError: (
        "was released before",
        "taken by another client",
        "inside a nested block",
        "is for clients with quarantine",
        "the outer block of lock .* has none",
        "do_reacquire.* not 0",  # the lock has no timeout; redis-py's method fails too
    ),
    TypeError: ("cannot be detached",),
    RuntimeError: (
        "this context is in use",
        "from within its own parsing",
        "from within an extension",
        "which it would wait for",
        "lock .* is not valid",
        "no running event loop",
    ),
}
EXCLUSIVE = "acquire", "acquire_many", "lock", "try_lock", "write_lock", "lock_all"


def is_documented(error, where):
    if isinstance(error, ERRORS) or type(error).__module__ == "gevent.timeout":
        return True
    return any(re.search(text, f"{where}: {error}") for text in REFUSALS.get(type(error), ()))


def fail(text):
    """End the process at once, whichever thread or finalizer has found the failure."""
    os.write(2, f"{text}\n".encode())
    os._exit(1)


def check(error, where):
    if not is_documented(error, where):
        fail(f"{''.join(traceback.format_exception(error))}{where} raised {error!r}")


class Background(logging.Handler):
    """Checks the errors that no caller sees: those of threads, finalizers and the log."""

    def install(self):
        logging.root.addHandler(self)
        sys.unraisablehook = self.on_unraisable
        threading.excepthook = lambda raised: check(raised.exc_value, "a thread")

    def on_unraisable(self, raised, show=sys.__unraisablehook__):
        if check is None:  # the interpreter has cleared this module at exit
            show(raised)
        else:
            check(raised.exc_value, "a finalizer")

    def handle(self, record):
        text = record.getMessage()
        if record.exc_info and not isinstance(record.exc_info[1], OSError):
            check(record.exc_info[1], f"the code that logged {text!r}")


class Holders:
    """Judges each exclusive lock by the earlier ones of its name.

    Attributes:
        latest: the latest lock of each name, by weak reference, so that callers can drop it.
        adopters: the same for the locks of `adopted_lock`.
        kept_until: the time before which a `min_hold` keeps each name from being granted.
    """

    def __init__(self):
        self.latest, self.adopters, self.kept_until = {}, {}, {}

    def succeeded(self, lock, began, min_hold):
        # Allow for clock drift, and for a hand-over, whose key is up to a tenth of its ttl older.
        age_s = min(lock.ttl / 10, 50) / 1000
        self.kept_until[lock.resource] = began - age_s + 0.95 * min_hold.total_seconds()

    def granted(self, lock):
        until = self.kept_until.get(lock.resource, 0)
        if lock and time.monotonic() < until:
            fail(f"a repeat within min_hold: {lock!r}")
        _follow(self.latest, lock, "holders")

    def adopted(self, lock):
        _follow(self.adopters, lock, "adopters")


def _follow(latest, lock, what):
    before = latest.get(lock.resource)
    latest[lock.resource] = weakref.ref(lock)
    other = before and before()
    # Both were granted before this line. So if `lock` is held after `other` was, they overlap.
    if other is not lock and other and lock and other:
        fail(f"two {what}: {lock!r} and {other!r}")
