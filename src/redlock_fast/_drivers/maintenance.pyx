"""The one background thread of a client: renews locks, and has pending deletions sent.

It is there while there is something of the kind to do, and a second after: a client that is idle,
or whose blocks end before their first renewal, has none, or one that sleeps. It ends before a fork
and is back after (see `background`); it ends with the client, and with the interpreter.

It sleeps while C code forks, see `forks.stay_awake`. It is a real thread also under gevent and
beside an event loop, so that locks are renewed while those are blocked.
"""

import sys
from weakref import ref

from libc.stdint cimport int64_t

from redlock_fast._platform.background cimport Daemon, has_ended, may_start
from redlock_fast._platform.clock cimport clock_ns
from redlock_fast._platform.forks cimport may_sleep, stay_awake
from redlock_fast._platform.threads cimport semaphore_init, semaphore_post, semaphore_wait
from redlock_fast._protocol.engine cimport is_stalled

from redlock_fast._platform import log
from redlock_fast.errors import ClosedError

# What it rests after an unexpected error.
cdef int64_t REST_NS = 100_000_000


cdef class MaintenanceThread:
    """The background thread of one client.

    Args:
        driver: has `run_maintenance`, and is held weakly.
    """

    def __init__(self, driver):
        self.driver = ref(driver)

    def __cinit__(self):
        self.daemon = Daemon()
        semaphore_init(&self.bell, 0)

    cpdef start(self):
        """See that the thread is there."""
        self.ending = False
        # (A thread that is started while the interpreter ends never runs.)
        if self.running or self.halting or sys.is_finalizing() or not may_start(self):
            return
        self.running = True
        try:
            self.daemon.start(self._run, True, self._count_out)
        except RuntimeError as exc:     # no more threads
            log.warning("no background thread, so locks are not renewed, and deletions wait "
                        "for the next call: %s", exc)

    cpdef wake(self, int64_t due_ns):
        """Something is to be done at that time."""
        if not self.running:
            self.start()
        elif due_ns < self.wake_ns:
            self._ring()

    cdef _ring(self):
        if self.wake_ns:
            self.wake_ns = 0
            semaphore_post(&self.bell)

    cpdef halt(self):
        """End the thread, for good, and wait until the system does not know it any more."""
        self.halting = True
        self.join()

    def end(self):
        """As `join`, for a fork. While a renewal is overdue, the fork goes on beside the thread."""
        self.join(self._is_stalled)

    def _is_stalled(self):
        driver = self.driver()
        if driver is None or driver.maintenance_wait is None:
            return False
        return is_stalled(driver.engine)

    cpdef join(self, object is_stuck=None):
        """End the thread for now, and wait until the system does not know it any more."""
        if self.running:
            self.ending = True
            self._ring()
            self.daemon.join(is_stuck)

    def forget(self):
        """In a forked child: there is no thread."""
        self.running = self.ending = False
        self.wake_ns = 0
        self.daemon = Daemon()
        semaphore_init(&self.bell, 0)

    def at_exit(self):
        """The interpreter ends: so does the thread, and what is still to be sent is."""
        self.halt()
        driver = self.driver()
        if driver is not None:
            driver.at_exit()

    cdef gone(self):
        """End the thread without joining it, because its driver is being freed."""
        self.halting = True
        self._ring()

    cdef int _sleep(self, int64_t pause_ns) except -1:
        cdef int64_t until = clock_ns() + pause_ns
        self.wake_ns = until
        with nogil:
            may_sleep()
            semaphore_wait(&self.bell, until)
            stay_awake()
        self.wake_ns = 0
        return 0

    def _count_out(self):
        self.running = False
        has_ended(self)

    def _run(self):
        with nogil:
            stay_awake()
        try:
            self._work()
        finally:
            self._count_out()   # before anything else: the next `wake` starts another thread
            may_sleep()

    def _work(self):
        cdef int64_t pause
        # At least once, so that a program that forks all the time has its locks renewed in between.
        while True:
            driver = self.driver()
            if driver is None:
                break
            try:
                pause = driver.run_maintenance()
            except ClosedError:
                break
            except Exception:
                log.exception("the background thread of a client failed, and goes on")
                pause = REST_NS
            if not driver.deleting or not driver.engine.has_deletes():
                driver = None   # or the client could not go as long as this sleeps
            # (The bell is not rung for a thread that is awake.)
            if pause < 0 or self.halting or self.ending:
                break
            self._sleep(pause)
