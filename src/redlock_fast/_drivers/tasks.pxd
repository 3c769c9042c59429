from libc.stdint cimport int64_t

from redlock_fast._drivers.maintenance cimport MaintenanceThread
from redlock_fast._io.asyncio_runner cimport AsyncioRunner
from redlock_fast._locking.hold cimport Hold
from redlock_fast._locking.plan cimport Driver
from redlock_fast._locking.session cimport Session
from redlock_fast._protocol.engine cimport Engine

cdef class TaskDriver(Driver):
    cdef readonly Engine engine
    cdef readonly AsyncioRunner io
    cdef readonly object loop   # kept after the close, to report losses
    cdef readonly MaintenanceThread maintenance
    cdef object background      # runs that thread's rounds
    cdef object session         # a weak reference
    cdef set plans              # those that run
    cdef set waits              # what tasks wait for
    cdef object timer
    cdef int64_t timer_ns

    cpdef start_release(self, Session session, Hold hold, bint confirm)
    cpdef finish_release(self, Session session, Hold hold, future)
    cpdef send_release(self, Session session, Hold hold)
    cdef _set_timer(self, int64_t due_ns)
