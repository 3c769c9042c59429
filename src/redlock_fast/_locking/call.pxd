cimport cython
from libc.stdint cimport int64_t

from redlock_fast._locking.plan cimport Driver
from redlock_fast._locking.request cimport Settings
from redlock_fast._protocol.engine.engine cimport Engine
from redlock_fast._protocol.round.round cimport Round

cdef int64_t BY_RETRIES, FOREVER, MIN_PAUSE_NS, NS_PER_MS


@cython.final
cdef class Call:
    cdef readonly int64_t since_ns, limit_ns, retries
    cdef readonly bint counts_retries
    cdef Engine _engine
    cdef Settings _settings
    cdef Driver _driver
    cdef int64_t _patience_ns, _step_ns, _patience_ends_ns, _excused_ns
    cdef int _repeats
    cdef bint _has_wait, _is_shared, _is_repeat
    cdef Round _noted

    cpdef Round limit(self, Round round)
    cpdef note(self, Round round, int64_t now)
    cpdef int excuse_failover(self, int64_t now) except -1
    cpdef bint expire_if_due(self, int64_t now) except -1
    cpdef bint repeats(self, Round round, int64_t now) except -1
