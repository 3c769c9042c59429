# C types of lock.py, for speed only.

cimport cython
from libc.stdint cimport int64_t

from redlock_fast._platform.clock cimport now_ns
from redlock_fast._platform.forks cimport generation
from redlock_fast._api.arguments cimport resource_key
from redlock_fast._locking.hold cimport Hold
from redlock_fast._locking.wait_queue cimport Lines

cdef class BaseLock(Hold):
    @cython.locals(now=int64_t)
    cpdef int64_t _look(self) except -1

    @cython.locals(lines=Lines)
    cpdef _over(self)

cdef class BaseContext:
    cdef object _client
    cdef object _resource
    cdef object _ttl
    cdef object _wait
    cdef object _on_lost
    cdef int64_t _max_hold_ns
    cdef bint _cancel
    cdef bint _fence
    cdef bint _used
    cdef object _lock

    @cython.locals(other=BaseContext)
    cpdef _another(self, resource)

    cpdef _begin(self)
    cpdef _entered(self, object lock, object round)
    cpdef _end(self)
