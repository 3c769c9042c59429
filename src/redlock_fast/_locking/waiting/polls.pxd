cimport cython
from libc.stdint cimport int64_t

from redlock_fast._locking.request cimport Request
from redlock_fast._locking.waiting.position cimport Position
from redlock_fast._protocol.round.round cimport Round
from redlock_fast._protocol.round.rules cimport is_quorum

cdef int64_t FOREVER, MIN_PAUSE_NS

cpdef bint looks_free(Round round) except -1
cpdef bint is_too_late(Round round) except -1
cpdef bint may_back_off(Request request, int64_t retry_delay_ns, bint can_notify) except -1


@cython.final
cdef class Polls:
    cdef Position position
    cdef readonly int64_t due_ns, max_pause_ns

    cpdef restart(self, int64_t now)
    cpdef schedule(
        self, Round round, int64_t retry_delay_ns, double share, int64_t waited_ns, int64_t now
    )
    cpdef shorten_pause(self, int64_t pause_ns, int64_t now)
    cpdef allow_pause(self, int64_t pause_ns)
    cpdef postpone(self, int64_t until_ns)
    cpdef poll_at_once(self)
