cimport cython
from libc.stdint cimport int64_t, uint32_t

from redlock_fast._locking.renewal.expiry cimport Expiry, KeyRepair
from redlock_fast._locking.request cimport Request
from redlock_fast._protocol.round.round cimport Round

cdef int64_t FOREVER
cdef int NO


cdef class LockView:
    cdef object __weakref__


@cython.final
cdef class Hold:
    cdef readonly Request request
    cdef readonly object name, state, view_ref, context
    cdef readonly bytes key, token
    cdef readonly str reason
    cdef readonly Round acquire_round, release_round
    cdef readonly Expiry expiry
    cdef public list end_waits
    cdef public Hold claim
    cdef readonly int64_t process, ttl_ms, deadline_ns, granted_ns, validity_ns, fence
    cdef readonly int item, release_item
    cdef readonly uint32_t reached
    cdef readonly bint exposed
    cdef public bint has_block

    @cython.locals(bits=uint32_t)
    cpdef uint32_t voters(self) except? 0xFFFFFFFF

    @cython.locals(is_refused=bint)
    cpdef bint may_be_split(self) except -1

    @cython.locals(bits=uint32_t, had_key=uint32_t, may_get_late_set=uint32_t, repair=KeyRepair)
    cpdef uint32_t witnesses(self, int64_t by_ns, uint32_t in_doubt) except? 0xFFFFFFFF
    cpdef int64_t longest_ms(self) noexcept


@cython.locals(hold=Hold)
cpdef Hold new_hold(Request request, object name, Round round, int item)
