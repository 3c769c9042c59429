"""The one background thread of a sync client: renews locks, and has pending deletions sent.

It is there while there is something of the kind to do, and a second after: a client that is idle,
or whose blocks end before their first renewal, has none, or one that sleeps. It ends before a fork
and is back after (see `background`); it ends with the client, and with the interpreter.

It sleeps while C code forks, see `system.stay_awake`.
"""

import logging
import sys
from _thread import get_native_id, start_new_thread
from weakref import ref

from libc.stdint cimport int64_t

from redlock_fast._platform.background cimport has_ended, may_start
from redlock_fast._platform.clock cimport clock_ns
from redlock_fast._platform.forks cimport may_sleep, stay_awake
from redlock_fast._platform.threads cimport (
    nap,
    park,
    sem_destroy,
    sem_init,
    sem_post,
    thread_exists,
)

from redlock_fast.errors import ClosedError

log = logging.getLogger("redlock_fast")

# A fork, a close, or the end of the interpreter waits for it at most so long.
cdef int64_t HALT_NS = 1_000_000_000
# What it rests after an unexpected error.
cdef int64_t REST_NS = 100_000_000


cdef class MaintenanceThread:
    """The background thread of one client.

    Args:
        driver: has `tend`, and is held weakly.
    """

    def __init__(self, driver):
        self.driver = ref(driver)

    def __cinit__(self, driver):
        sem_init(&self.bell, 0, 0)

    def __dealloc__(self):
        sem_destroy(&self.bell)

    cpdef start(self):
        """See that the thread is there."""
        self.ending = False
        # (A thread that is started while the interpreter ends never runs.)
        if self.running or self.halting or sys.is_finalizing() or not may_start(self):
            return
        self.running = True
        try:
            # Not a `threading.Thread`, whose start waits in Python code: a signal handler may come
            # in there, and another thread may fork.
            start_new_thread(_keep, (self,))
        except RuntimeError as exc:     # no more threads
            self.running = False
            has_ended(self)
            log.warning("no background thread, so locks are not renewed, and deletions wait for "
                        "the next call: %s", exc)

    cpdef wake(self, int64_t due_ns):
        """Something is to be done at that time."""
        if not self.running:
            self.start()
        elif due_ns < self.wake_ns:
            self._ring()

    cdef _ring(self):
        if self.wake_ns:
            self.wake_ns = 0
            sem_post(&self.bell)

    cpdef halt(self):
        """End the thread, for good, and wait until the system does not know it any more."""
        self.halting = True
        self.end()

    cpdef end(self):
        """End the thread for now, and wait until the system does not know it any more."""
        cdef int64_t until = clock_ns() + HALT_NS
        if not self.running or self.tid == get_native_id():
            return
        self.ending = True
        self._ring()
        while (self.running or thread_exists(self.tid)) \
                and clock_ns() < until:
            with nogil:
                nap(50_000)

    def forget(self):
        """In a forked child: there is no thread."""
        self.running = self.ending = False
        self.wake_ns = 0
        sem_init(&self.bell, 0, 0)

    def at_exit(self):
        """The interpreter ends: so does the thread, and what is still to be sent is."""
        self.halt()
        driver = self.driver()
        if driver is not None:
            driver.at_exit()

    cdef gone(self):
        """The driver is: the thread has nothing to wait for."""
        self.halting = True
        self._ring()

    cdef int _sleep(self, int64_t pause_ns) except -1:
        cdef int64_t until = clock_ns() + pause_ns
        self.wake_ns = until
        with nogil:
            may_sleep()
            park(&self.bell, until)
            stay_awake()
        self.wake_ns = 0
        return 0


def _keep(MaintenanceThread keeper not None):
    """What the thread does."""
    cdef int64_t pause
    cdef object driver
    keeper.tid = get_native_id()
    with nogil:
        stay_awake()
    try:
        # (At least once: a program that forks all the time has its locks renewed in between.)
        while True:
            driver = keeper.driver()
            if driver is None:
                break
            try:
                pause = driver.tend()
            except ClosedError:
                break
            except Exception:
                log.exception("the background thread of a client failed, and goes on")
                pause = REST_NS
            if not driver.deleting or not driver.fleet.has_deletes():
                driver = None   # or the client could not go as long as this sleeps
            # (The bell is not rung for a thread that is awake.)
            if pause < 0 or keeper.halting or keeper.ending:
                break
            keeper._sleep(pause)
    finally:
        # Before anything else: the next `wake` starts another thread.
        keeper.running = False
        has_ended(keeper)
        may_sleep()
