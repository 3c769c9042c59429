# See maintenance.pyx for the contract.

from libc.stdint cimport int64_t

from redlock_fast._platform.background cimport Daemon
from redlock_fast._platform.threads cimport Semaphore

cdef class MaintenanceThread:
    cdef object __weakref__
    cdef object driver          # weak: a client that the program dropped ends its thread
    cdef Daemon daemon
    cdef Semaphore bell         # wakes the thread
    cdef readonly bint running
    cdef bint ending            # it is to end,
    cdef bint halting           # ... and no other one to start
    cdef int64_t wake_ns        # when it wakes by itself; 0: it is awake

    cpdef start(self)
    cpdef wake(self, int64_t due_ns)
    cpdef halt(self)
    cpdef join(self, object is_stuck=*)
    cdef gone(self)
    cdef int _sleep(self, int64_t pause_ns) except -1
    cdef _ring(self)
