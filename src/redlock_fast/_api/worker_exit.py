"""Removes clients from the masters' wait queues when a `multiprocessing` worker exits.

A forked worker does not run the `atexit` hooks that it has inherited, but only its own finalizers.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache
from typing import Any
from weakref import ref

_sessions: set[ref[Any]] = set()
# What higher layers do when a worker exits, instead of in their `atexit` hooks.
at_worker_exit: list[Callable[[], object]] = []


def watch_worker_exit(session: Any) -> None:
    """Register a session, weakly, for clean-up when a `multiprocessing` worker exits.

    A process that has not imported `multiprocessing` is not a worker, and is skipped.
    """
    util = sys.modules.get("multiprocessing.util")
    if hasattr(util, "Finalize") and hasattr(util, "register_after_fork"):
        _sessions.add(ref(session, _sessions.discard))
        _install(util)


@cache
def _install(util: Any) -> None:
    _add_finalizer(util)
    util.register_after_fork(util, _add_finalizer)  # a new worker discards all finalizers


def _add_finalizer(util: Any) -> None:
    util.Finalize(None, _on_exit, (sys.modules["multiprocessing"].parent_process,), exitpriority=0)


def _on_exit(parent_process: Callable[[], object]) -> None:
    for each in list(_sessions):
        if (session := each()) is not None:
            session.driver.leave_queues(session)
    if parent_process() is not None:  # the main process runs these finalizers too
        for function in at_worker_exit:
            function()
