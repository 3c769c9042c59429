cimport cython
from libc.stdint cimport int64_t

from redlock_fast._locking.hold cimport Hold
from redlock_fast._locking.renewal.deadlines cimport Deadlines
from redlock_fast._locking.request cimport Settings

cdef object HELD


@cython.final
cdef class HoldIndex:
    cdef readonly dict holds, others
    cdef Settings settings
    cdef Deadlines deadlines

    cpdef add_attempt(self, Hold hold)
    cpdef add_exposed(self, Hold hold)
    cpdef pass_to_waiter(self, Hold hold)
    cpdef add(self, Hold hold, Hold earlier, int64_t now)
    cdef _add_other(self, Hold hold)
    cpdef bint vacate(self, Hold hold) except -1

    @cython.locals(others=dict)
    cpdef discard(self, Hold hold)

    @cython.locals(hold=Hold)
    cpdef list find(self, bytes key)
    cpdef bint needs_key(self, Hold hold) except -1

    @cython.locals(earlier=Hold)
    cpdef list replaced_by(self, Hold hold)
