cimport cython
from libc.stdint cimport int64_t, uint32_t

from redlock_fast._locking.hold cimport Hold
from redlock_fast._locking.renewal.expiry cimport Expiry
from redlock_fast._protocol.engine.engine cimport Engine
from redlock_fast._protocol.round.rules cimport is_quorum, ns_of
from redlock_fast._protocol.topology.topology cimport Master


@cython.final
cdef class LossCauses:
    cdef Engine engine
    cdef int64_t outage_ns

    cpdef note_outage(self, int64_t now)
    cpdef note_expiry(self, Hold hold, Expiry expiry, int64_t ended_ns, int64_t now)

    @cython.locals(fallback=uint32_t, native=uint32_t, usable=uint32_t, bit=uint32_t, master=Master)
    cdef bint _is_late_on_fallback(self, Hold hold, Expiry expiry, int64_t now) except -1
