# C types of wait_queue.py, for speed only; what it does stands there.

cimport cython
from libc.stdint cimport int64_t, uint32_t

from redlock_fast._protocol.fleet cimport Fleet
from redlock_fast._protocol.round cimport Round
from redlock_fast._locking.hold cimport Hold, Settings
from redlock_fast._locking.plan cimport granted, new_try

cdef class Place:
    cdef readonly Line line
    cdef readonly bint stands
    cdef public bint asks
    cdef readonly int64_t ttl_ms
    cdef public int64_t until_ns
    cdef public bint rung
    cdef public object wake
    cdef public Round given
    cdef public int64_t given_ns

    cpdef ring(self)

cdef class Line:
    cdef Lines lines
    cdef readonly bytes key
    cdef readonly object places
    cdef public Round round
    cdef public int64_t ask_ns
    cdef uint32_t free
    cdef int64_t told_ns
    cdef public int64_t rivals
    cdef public bint listening
    cdef uint32_t telling

    @cython.locals(free=uint32_t)
    cpdef hear(self, int master, int64_t now)

    @cython.locals(delay=int64_t)
    cpdef consider(self, int64_t now)
    cpdef bint will_hear(self)
    cpdef int64_t begin_try(self) except -1
    cpdef refused(self, Round round, int64_t now, int64_t ask_ns)
    cpdef call(self, int64_t ask_ns)

cdef class Lines:
    cdef int n
    cdef Settings settings
    cdef object make_ears
    cdef public dict names
    cdef int64_t trip_ns
    cdef dict unheard
    cdef readonly Py_ssize_t most
    cdef readonly int64_t waiting
    cdef public object ears
    cdef public int64_t handed
    cdef public int64_t handed_ns
    cdef readonly int64_t heard
    cdef readonly int64_t heard_ns

    cpdef end(self, bytes key, Round round)
    cpdef sift(self)
    cpdef Place join(self, bytes key, int64_t ttl_ms, bint first, int64_t now)

    @cython.locals(line=Line)
    cpdef leave(self, Place place)

    @cython.locals(place=Place)
    cpdef Line heirs(self, bytes key, int64_t ttl_ms)
    cpdef close(self, Line line)
    cpdef bint listen(self, Line line) except *
    cpdef int64_t quiet_ns(self) except -1
    cpdef hush(self)
    cpdef won(self, Line line, Round round, int64_t now, int64_t told_ns)

    @cython.locals(place=Place)
    cpdef give(self, Line line, Round round, int64_t now)

    @cython.locals(ask_ns=int64_t, last=Round, wanted=bint)
    cpdef released(self, bytes key, Round round, int64_t now, bint unheard)


@cython.locals(round=Round, known=bint)
cpdef Round first_try(
    Fleet fleet, Settings settings, Lines lines, bytes key, int64_t ttl_ms, object wait_ns
)


@cython.locals(origin=Round, age_ns=int64_t, place=Place)
cpdef bint hand_on(Fleet fleet, Lines lines, Hold hold, int64_t now) except *
