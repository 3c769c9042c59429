cimport cython
from libc.stdint cimport int64_t, uint32_t

from redlock_fast._locking.hold cimport Hold

cdef int64_t FOREVER, _PERIOD_NS, _MAX_AGE_NS, _MAX_LOCKS, _MAX_PER_PERIOD


@cython.final
cdef class PartialGrants:
    cdef readonly uint32_t everyone
    cdef readonly dict holds
    cdef readonly int64_t due_ns

    cpdef bint add(self, Hold hold) except -1
    cpdef bint has(self, Hold hold) except -1
    cpdef discard(self, Hold hold)

    @cython.locals(hold=Hold, age_ns=int64_t)
    cpdef list take_due(self, uint32_t ready, int64_t now)


cdef bytes _index(Hold hold)
