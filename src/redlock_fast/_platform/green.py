"""What the client uses of gevent. Imported only once gevent has patched the process."""

from __future__ import annotations

import codecs
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import Empty
from typing import Any

from gevent import get_hub, getcurrent, monkey, sleep, spawn
from gevent.hub import Waiter

from redlock_fast._platform.forks import after_fork_in_child, generation

__all__ = ["Waiter", "get_hub", "getcurrent", "sleep", "spawn"]

_READ = 1
# A hub that runs no callback for this long is blocked.
_BLOCKED_S = 0.25

_start_new_thread = monkey.get_original("_thread", "start_new_thread")
_SimpleQueue = monkey.get_original("queue", "SimpleQueue")
codecs.lookup("idna")  # or the first thread that encodes a host name would import it

_watchers: set[Any] = set()
_main_hub: Any = None  # known once the main thread has started an own thread
_probed_s = 0.0  # when that hub was given a callback that it has not run yet


def threads_are_greenlets() -> bool:
    """Should the program's code that starts here run in a greenlet?

    Only the main thread's hub can be relied on to keep running. This creates the caller's hub.
    """
    return bool(get_hub().main_hub and monkey.is_module_patched("threading"))


def start_own_thread(work: Callable[[], object]) -> None:
    """Run `work`, which makes no patched call, in a daemon thread of the operating system."""
    global _main_hub
    if not threads_are_greenlets():
        _start_new_thread(work, ())
        return
    if _main_hub is not get_hub():
        _main_hub = get_hub()
        _end_probe()
    # Without a watcher, a hub whose greenlets only wait for `on_lost` would raise `LoopExit`.
    watcher = _main_hub.loop.async_()

    def run() -> None:
        try:
            work()
        finally:
            with suppress(ValueError):  # the loop was destroyed meanwhile
                watcher.send()

    def close() -> None:
        _watchers.discard(watcher)
        watcher.close()

    watcher.start(close)
    _watchers.add(watcher)
    try:
        _start_new_thread(run, ())
    except RuntimeError:
        close()
        raise


def start_thread(work: Callable[[], object]) -> None:
    """Run the program's code in a daemon thread of the operating system."""

    def run() -> None:
        try:
            work()
        finally:
            # Any patched call gives the thread a hub, whose descriptors would outlive it.
            get_hub().destroy(destroy_loop=not get_hub().loop.default)

    _start_new_thread(run, ())


def spawn_in_main(job: Callable[[], object]) -> bool:
    """From any thread, run `job` in a greenlet of the main thread. False: it has no known hub."""
    loop = getattr(_main_hub, "loop", None)
    if loop is not None:
        loop.run_callback_threadsafe(spawn, partial(_run_in_process, generation(), job))
    return loop is not None


def _run_in_process(process: int, job: Callable[[], object]) -> None:
    if process == generation():  # a forked child inherits the hub's callbacks
        job()


def call(
    function: Callable[..., Any], args: tuple[object, ...], if_blocked: Callable[..., Any] | None
) -> Any:
    """`unpatched.call_program` in an own thread.

    The function may rely on the main thread's hub, so it runs there. If that hub is blocked, it is
    called again in a new thread, because a renewal may be waiting for the result.
    """
    outcomes = _SimpleQueue()

    def run() -> None:
        try:
            outcomes.put((function(*args), None))
        except BaseException as error:  # noqa: BLE001 - raised below
            outcomes.put((None, error))

    outcome = None
    if not _is_blocked() and spawn_in_main(run):
        while outcome is None and not _is_blocked():
            with suppress(Empty):
                outcome = outcomes.get(timeout=_BLOCKED_S / 8)
    if outcome is None:
        if if_blocked is not None:
            return if_blocked(*args)
        start_thread(run)
    result, error = outcome or outcomes.get()
    if error is not None:
        raise error
    return result


def _is_blocked() -> bool:
    global _probed_s
    if not _probed_s:
        _probed_s = time.monotonic()
        spawn_in_main(_end_probe)
    return time.monotonic() - _probed_s > _BLOCKED_S and _probed_s != 0


def _end_probe() -> None:
    global _probed_s
    _probed_s = 0.0


def repeat(hub: Any, seconds: float, step: Callable[[], float]) -> None:
    """Call `step` in the hub after this delay, and again after each that it returns, until 0.

    No greenlet is used, because programs may join all of those.
    """
    timer = hub.loop.timer(seconds, ref=False)

    def fire() -> None:
        timer.close()
        if delay := step():
            repeat(hub, delay, step)

    timer.start(fire)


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


def _after_fork_in_child() -> None:
    """Greenlets survive a fork, but the child closes the descriptors that they wait for."""
    global _main_hub
    _main_hub = None
    while _watchers:
        _watchers.pop().stop()


after_fork_in_child(_after_fork_in_child)
