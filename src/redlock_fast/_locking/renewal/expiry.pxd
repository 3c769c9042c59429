cimport cython
from libc.stdint cimport int64_t, uint32_t

from redlock_fast._protocol.round.renewal_handle cimport RenewalHandle
from redlock_fast._protocol.round.round cimport Round
from redlock_fast._protocol.round.rules cimport drift_ns, ns_of

cdef int64_t FOREVER


@cython.final
cdef class KeyRepair:
    cdef Round extension, round
    cdef int item
    cdef readonly uint32_t stored, refused, repaired, confirmed

    @cython.locals(granted=uint32_t, refused=uint32_t)
    cpdef uint32_t voters(self, uint32_t bits) except? 0xFFFFFFFF

    @cython.locals(bits=uint32_t, since=uint32_t)
    cpdef uint32_t missing(self, Round round, int item, int64_t now) except? 0xFFFFFFFF
    cpdef begin(self, Round round)
    cpdef cancel(self)


@cython.final
cdef class Expiry:
    cdef readonly int64_t ttl_ms, drift_ns, limit_ns, next_limit_ns, shortest_old_ttl_ms, due_ns
    cdef readonly bint sent, had_handle, unanswered, renewed, tracked, lapsed
    cdef readonly str cause
    cdef readonly list turns
    cdef readonly RenewalHandle handle
    cdef readonly KeyRepair repair

    cpdef set_terms(self, int64_t ttl_ms, int64_t limit_ns, double drift_factor)
    cpdef int64_t command_ms(self, int64_t now) except -1
    cpdef int64_t latest_ns(self) noexcept
    cpdef int64_t bound_ns(self, int64_t start_ns) noexcept
    cpdef bint is_at_limit(self, int64_t deadline_ns, int64_t ttl_ms) except -1
    cpdef KeyRepair key_repair(self)
    cpdef drop_handle(self)


@cython.locals(expiry=Expiry)
cpdef Expiry new_expiry(int64_t ttl_ms, double drift_factor)
