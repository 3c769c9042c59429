# See threads.pyx for the contract.

from libc.stdint cimport int64_t

from redlock_fast._protocol.round cimport Round
from redlock_fast._io.wait_threads cimport Threads
from redlock_fast._drivers.maintenance cimport MaintenanceThread
from redlock_fast._locking.hold cimport Settings
from redlock_fast._locking.schedule cimport Renewals
from redlock_fast._locking.wait_queue cimport Lines, Place

cdef class Guard:
    cdef object lock
    cdef unsigned long owner        # the thread that has it, or 0

cdef class Driver(Threads):
    cdef readonly Renewals renewals
    cdef Settings settings
    cdef Lines lines
    cdef Place listener         # of the thread that waits for what masters tell of releases
    cdef readonly MaintenanceThread keeper
    cdef int64_t _pause_ns      # of the background thread, between two looks
    cdef int64_t _quiet_ns      # since when it had nothing to look after
    cdef int64_t _turns
    cdef object _answers
    cdef long long _limit_ns    # of close()
    cdef object _gate           # a lock that is held until close(): who sleeps waits for it

    cpdef drive(self, object plan)
    cpdef int64_t run_alone(self, Round round) except -1
    cpdef leave(self, Round round)
    cpdef hand_over(self, object locks)
    cpdef seize(self, Guard guard)
    cpdef extend(self, list held, list ttls, bint renewal=*)
    cdef int _end_driving(self, object me) except -1
    cdef int _callers(self) except -1
    cdef int _leave(self) except -1
    cdef bint _nap(self, double seconds) except -1
    cdef int64_t _stand(self, Place place) except -1
