cimport cython
from libc.stdint cimport int64_t

from redlock_fast._locking.hold cimport Hold, LockView
from redlock_fast._locking.kinds.ownership cimport is_nested
from redlock_fast._locking.session cimport Session
from redlock_fast._platform.clock cimport now_ns
from redlock_fast._platform.forks cimport generation

cdef object HELD, RELEASED

cdef class Droppable(LockView):
    cdef readonly Session _session
    cdef readonly Hold _hold

cdef class BaseLock(Droppable):
    cdef readonly object _client
    cdef object _name, _on_lost, _on_group_lost, _caller, _site

    cdef bint _is_unended(self) except -1
    cpdef bint _is_open(self) except -1
    cpdef int64_t _left_ns(self) except -1

    @cython.locals(now=int64_t)
    cdef int64_t _left_ns_of(self, Hold hold) except -1
    cdef int _check_outermost(self) except -1
    cpdef _track_new(self, bint renew, int64_t max_hold_ns)
    cpdef _track_expiry(self, bint renew, int64_t max_hold_ns)
    cpdef _check_at_exit(self, object exc)
