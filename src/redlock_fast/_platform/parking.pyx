"""Suspends the caller: a thread, or a greenlet if gevent has patched the process.

That is decided at each wait. With `gunicorn --preload`, the import and the clients come before the
patch, so nothing that gevent replaces may be bound earlier.
"""

import sys
from sys import is_finalizing

cimport cython
from cpython.exc cimport PyErr_CheckSignals
from cpython.pystate cimport PyThreadState, PyThreadState_Get
from cpython.pythread cimport PyThread_get_thread_ident
from libc.stdint cimport uint64_t

from redlock_fast._platform.clock cimport clock_ns
from redlock_fast._platform.forks cimport after_fork_in_child
from redlock_fast._platform.threads cimport (
    semaphore_init,
    semaphore_post,
    semaphore_try,
    semaphore_wait,
)

from redlock_fast.errors import ConfigurationError

cdef extern from "Python.h":
    uint64_t PyThreadState_GetID(PyThreadState*)

cdef dict _modules = sys.modules
cdef object _green = None
own_threads = set()
after_fork_in_child(own_threads.clear)


cpdef bint is_own_thread() except -1:
    """Return whether this is one of the client's background threads, which never use gevent."""
    return PyThread_get_thread_ident() in own_threads


cdef bint _is_patched(str patcher, str question, str threads) except -1:
    is_patched = getattr(_modules.get(patcher), question, None)
    return is_patched is not None and (is_patched("socket") or is_patched(threads))


cpdef object gevent_support():
    """The module `green` if gevent has patched sockets or threads, else None."""
    global _green
    if _green is None:
        if "gevent.monkey" not in _modules or is_own_thread():
            return None
        if not _is_patched("gevent.monkey", "is_module_patched", "threading") or is_finalizing():
            return None
        from redlock_fast._platform import green
        _green = green
    return None if is_finalizing() else _green


cpdef object current_hub():
    """The gevent hub that the caller must yield to when it waits; None: block the thread.

    Raises:
        ConfigurationError: eventlet has patched the process.
    """
    if "greenlet" not in _modules or is_own_thread():
        return None
    green = gevent_support()
    if green is not None:
        hub = green.get_hub()
        # Signal handlers and finalizers may run in the hub, which cannot yield.
        return None if green.getcurrent() is hub else hub
    if _is_patched("eventlet.patcher", "is_monkey_patched", "thread"):
        raise ConfigurationError(
            "eventlet's monkey patching is not supported, because waiting for a lock would stop "
            "every green thread; use gevent, threads or asyncio"
        )
    return None


cdef object main_hub():
    """`current_hub()` in the main thread, None in any other."""
    hub = current_hub()
    return hub if hub is not None and hub.main_hub else None


cpdef object caller_id():
    """A number that identifies the running thread or, under gevent, greenlet."""
    green = gevent_support()
    if green is not None:
        current = green.getcurrent()
        # A root greenlet uses the ID of its thread, so that patching does not change the result.
        if current.parent is not None:
            return id(current)
    return thread_serial()


cdef object thread_serial():
    """A number of the running thread that, unlike its `get_ident`, no later thread inherits."""
    return PyThreadState_GetID(PyThreadState_Get())


@cython.final
cdef class Parker:
    """Lets one caller sleep until any thread or greenlet wakes it.

    Args:
        hub: the sleeper's `current_hub()`.
    """

    def __cinit__(self, hub):
        self.hub = hub
        semaphore_init(&self.semaphore, 0)

    cpdef park(self, int64_t timeout_ns):
        """Sleep, unless `unpark` was called since the last time. May return early."""
        if self.hub is None:
            with nogil:
                semaphore_wait(&self.semaphore, clock_ns() + timeout_ns)
            self.permit = False
            PyErr_CheckSignals()
            return
        timer = self.hub.loop.timer(max(timeout_ns, 0) / 1e9)
        try:
            self.thread = PyThread_get_thread_ident()
            self.waiter = _green.Waiter(self.hub)
            if not self.permit:
                timer.start(self.waiter.switch, None, update=True)
                self.waiter.get()
        finally:
            self.waiter = None
            self.permit = False
            timer.close()

    cdef park_in_crowd(self, int64_t tick_ns, int64_t until_ns, Semaphore* gil_places):
        """`park` for a tick, and then take one of `gil_places` while waiting for the GIL.

        A tick that finds no place is skipped, unless it ends at `until_ns`. A thread that was woken
        or has timed out waits for a place, but no longer than a tick.
        """
        cdef bint is_due = False, has_place = False
        cdef int64_t end_ns
        if self.hub is not None:
            return self.park(min(tick_ns, until_ns - clock_ns()))
        with nogil:
            while not (is_due or has_place):
                end_ns = min(clock_ns() + tick_ns, until_ns)
                is_due = semaphore_wait(&self.semaphore, end_ns) or end_ns == until_ns
                if not is_due and clock_ns() < end_ns:
                    break       # a signal has arrived
                has_place = semaphore_try(gil_places)
            if is_due and not has_place:
                has_place = semaphore_wait(gil_places, clock_ns() + tick_ns)
        if has_place:
            semaphore_post(gil_places)
        self.permit = False
        PyErr_CheckSignals()

    cpdef unpark(self):
        """End the current or the next `park`. Never switches greenlets."""
        if self.permit:
            return
        self.permit = True
        if self.hub is None:
            semaphore_post(&self.semaphore)
        elif self.waiter is not None:
            if self.thread == <unsigned long> PyThread_get_thread_ident():
                self.hub.loop.run_callback(self.waiter.switch, None)
            else:
                self.hub.loop.run_callback_threadsafe(self.waiter.switch, None)
