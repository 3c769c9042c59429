"""What the client uses of gevent. Imported only once gevent has patched the process."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from gevent import get_hub, getcurrent, monkey, sleep, spawn
from gevent.hub import Waiter

from redlock_fast._platform.forks import after_fork_in_child

__all__ = ["Waiter", "get_hub", "getcurrent", "sleep", "spawn"]

_READ = 1
_start_new_thread = monkey.get_original("_thread", "start_new_thread")
_watchers: set[Any] = set()


def threads_are_greenlets() -> bool:
    """Should background work that starts here be a greenlet?

    Only the main thread's hub can be relied on to keep running.
    """
    return bool(monkey.is_module_patched("threading") and get_hub().main_hub)


def start_thread(work: Callable[[], object]) -> None:
    """Run `work` in a daemon thread of the operating system."""

    def run() -> None:
        try:
            work()
        finally:
            # Any patched call gives the thread a hub, whose descriptors would outlive it.
            get_hub().destroy(destroy_loop=not get_hub().loop.default)

    _start_new_thread(run, ())


def wait_readable(hub: Any, fd: int, seconds: float) -> None:
    """Yield to the hub until the descriptor is readable or the time is over."""
    waiter = Waiter(hub)
    with hub.loop.io(fd, _READ) as watcher, hub.loop.timer(seconds) as timer:
        try:
            _watchers.add(watcher)
            watcher.start(waiter.switch, None)
            timer.start(waiter.switch, None, update=True)
            waiter.get()
        finally:
            _watchers.discard(watcher)


def call_in_thread(hub: Any, wait: Callable[[int], object], timeout_ns: int) -> None:
    """Yield to the hub while a thread runs `wait(timeout_ns)`.

    Not in the hub's pool, which the program may have filled. The timer is for a forked child, where
    the thread is gone.
    """
    waiter = Waiter(hub)
    loop = hub.loop

    def run() -> None:
        wait(timeout_ns)
        with suppress(ValueError):  # the loop was destroyed meanwhile
            loop.run_callback_threadsafe(waiter.switch, None)

    with loop.timer(max(timeout_ns, 0) / 1e9) as timer:
        timer.start(waiter.switch, None, update=True)
        with suppress(RuntimeError):  # no thread can be started: the timer ends the wait
            _start_new_thread(run, ())
        waiter.get()


def _stop_watchers() -> None:
    """Greenlets survive a fork, but the child closes the descriptors that they wait for."""
    while _watchers:
        _watchers.pop().stop()


after_fork_in_child(_stop_watchers)
