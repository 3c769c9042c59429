# See maintenance.pyx for the contract.

from libc.stdint cimport int64_t

from redlock_fast._locking.session cimport Session
from redlock_fast._platform.background cimport Daemon
from redlock_fast._platform.threads cimport Semaphore

cdef enum:
    LATE_NS = 30_000_000        # how late the thread may be before an event loop pauses for it

cdef class MaintenanceThread:
    cdef object __weakref__
    cdef object driver          # a weak reference, so that dropping the client ends the thread
    cdef Daemon daemon
    cdef Semaphore wakeup       # wakes the thread
    cdef readonly bint running
    cdef bint ending            # the thread has been asked to exit
    cdef bint halting           # the thread must exit, and may not be restarted
    cdef int64_t wake_ns        # when the thread's sleep times out; 0 while it is awake
    cdef int64_t stepped_ns     # when `maintain` took its last step
    cdef int64_t starts         # how often the thread has been started

    cpdef start(self)
    cpdef wake(self, int64_t due_ns)
    cpdef halt(self)
    cpdef join(self, object is_stuck=*)
    cdef int64_t pause_if_late(self, Session session, int64_t now) except -1
    cdef stop_without_join(self)
    cdef int _sleep(self, int64_t pause_ns) except -1
    cdef _post_wakeup(self)
