cimport cython
from libc.stdint cimport int64_t

from redlock_fast._locking.call cimport Call
from redlock_fast._locking.hold cimport Hold
from redlock_fast._locking.plan cimport Wait
from redlock_fast._locking.renewal.expiry cimport Expiry
from redlock_fast._locking.renewal.turns cimport end_turn, queue_turn_first, has_turn, queue_turn
from redlock_fast._locking.session cimport Session
from redlock_fast._protocol.round.round cimport Round, new_round, single_round

cdef int64_t FOREVER
cdef int SLICE, YES, NO
cdef object HELD


@cython.final
cdef class Extension:
    cdef Session session
    cdef list holds, expired, foreign, repairs
    cdef int64_t ttl_ms
    cdef Wait turn
    cdef Call call
    cdef dict outcomes
    cdef Round failed
    cdef Hold capped

    cdef prepare(self)
    cdef int64_t begin(self, Hold hold, long long now) except -1
    cdef Round limit(self, Round round, list[Hold] holds)
    cdef judge(self, Hold hold, Round round, int item, long long now)
    cdef report(self)
    cdef retry_rest(self)
    cdef end(self)


cpdef Extension new_extension(
    Session session, list[Hold] holds, long long ttl_ms, Wait turn, Call call
)
