# See tasks.pyx for the contract.

from libc.stdint cimport int64_t

from redlock_fast._io.wait_asyncio cimport Loop
from redlock_fast._locking.hold cimport Settings
from redlock_fast._locking.schedule cimport Renewals
from redlock_fast._locking.wait_queue cimport Lines, Place

cdef class Bell:
    cdef object future

cdef class Driver(Loop):
    cdef Settings settings
    cdef Renewals renewals
    cdef Lines lines
    cdef object ears            # what the event loop watches of `lines`
    cdef set standing           # places of the callers that wait
    cdef object alarm           # the timer of the first whose time comes,
    cdef int64_t alarm_ns       # which is then
    cdef object timer           # of the next renewal,
    cdef int64_t timer_ns       # which is due then
    cdef object renewer         # the task that extends what is due

    cpdef int due(self, int64_t due_ns) except -1
    cdef int _check_open(self) except -1
    cdef object _begin_to_stand(self, Place place)
    cdef int _stop_standing(self, Place place) except -1
    cdef int _set_alarm(self, int64_t at) except -1
    cdef int64_t _hush(self, int64_t now) except -1
