"""Pools of daemon threads for slow jobs: lookups and user callbacks.

A thread exits as soon as it has no work, and never delays the process's exit.

The module is compiled so that no signal handler or other thread can interrupt `submit`.
"""

# Compiled by Cython, with the C types of pool.pxd.

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from redlock_fast._platform import log
from redlock_fast._platform.background import Daemon, report_failure
from redlock_fast._platform.forks import after_fork_in_child, generation
from redlock_fast._platform.unpatched import start_in_program


class Workers:
    """A bounded pool of threads. Jobs start in order within a key, and round-robin by key.

    Args:
        own: see `Daemon.start`.
        max_per_key: how many of the threads the jobs of one key may occupy; 0: all.
    """

    def __init__(self, max_threads: int, own: bool = True, max_per_key: int = 0) -> None:
        self.own = own
        self.max_threads = max_threads
        self.max_per_key = max_per_key or max_threads
        self.waiting: dict[str, deque[Callable[[], Any]]] = {}
        self._forget()
        after_fork_in_child(self._forget)

    def submit(self, job: Callable[[], Any], key: str = "") -> None:
        """Queue a job for a worker thread. The job's exceptions are logged.

        Raises:
            RuntimeError: there is no thread, and none can be started; the job is not done.
        """
        jobs = self.waiting.setdefault(key, deque())
        jobs.append(job)
        if self.running < self.max_threads and self.busy.count(key) < self.max_per_key:
            self.running += 1
            try:
                Daemon().start(partial(self._work, generation()), self.own, self._mark_stopped)
            except RuntimeError:
                if not self.running and job in jobs:
                    jobs.remove(job)
                    if not jobs:
                        del self.waiting[key]
                    raise

    def _mark_stopped(self) -> None:
        self.running -= 1

    def _work(self, process: int) -> None:
        busy = self.busy  # if a job forks, this thread must not change the child's new list
        while process == generation():  # stop in a forked child, which inherits greenlets
            for key in self.waiting:
                if busy.count(key) < self.max_per_key:
                    break
            else:
                self.running -= 1
                return
            jobs = self.waiting.pop(key)
            job = jobs.popleft()
            if jobs:
                self.waiting[key] = jobs
            busy.append(key)
            try:
                job()
            except BaseException:  # noqa: BLE001 - it is logged
                report_failure("a job in the background failed")
            del job  # free the job's references before the next job starts
            busy.remove(key)

    def _forget(self) -> None:
        self.running = 0
        self.busy: list[str] = []  # the key of each running job
        self.waiting.clear()  # last, because freeing a job may run a finalizer


# User callbacks get their own threads, so that a slow callback delays no renewal.
_callbacks = Workers(8, own=False)


def in_thread(on_lost: Callable[[Any, str], object]) -> Callable[[Any, str], object]:
    """Wrap `on_lost` so that it runs in another thread or, under gevent, in a greenlet."""

    def tell(lock: Any, reason: str) -> None:
        try:
            _callbacks.submit(partial(on_lost, lock, reason))
        except RuntimeError as exc:  # no thread can be started
            name = repr(lock.resource)[:80]
            extra = {"redlock_resource": lock.resource}
            log.warning("lock %s was lost, and on_lost is not called: %s", name, exc, extra=extra)

    return lambda lock, reason: start_in_program(partial(tell, lock, reason))
