cimport cython
from libc.stdint cimport int64_t

from redlock_fast._locking.hold cimport Hold
from redlock_fast._locking.plan cimport Driver
from redlock_fast._protocol.engine.engine cimport Engine
from redlock_fast._protocol.round.round cimport Round, new_round, single_round
from redlock_fast._protocol.round.rules cimport quorum

cdef int64_t FOREVER, NO_TTL


@cython.final
cdef class Fencing:
    cdef Engine engine
    cdef Driver driver
    cdef public int64_t highest_fence, restore_ns, restore_after_ns

    cdef int64_t next_hint(self, long long wall_us) except? -1
    cpdef check_counters(self, long long now)
    cdef _set_fence(self, Hold hold, long long fence)
