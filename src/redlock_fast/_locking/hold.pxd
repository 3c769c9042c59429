# C types of hold.py, for speed only; what the fields are stands there.

cimport cython
from libc.stdint cimport int64_t, uint32_t

from redlock_fast._protocol.round cimport Round
from redlock_fast._platform.forks cimport generation
from redlock_fast._locking.key_repair cimport Healing
from redlock_fast._protocol.rules cimport drift_ns, ns_of

cdef class Settings:
    cdef public int64_t retries
    cdef public int64_t retry_delay_ns
    cdef public double drift_factor
    cdef public object draw
    cdef public object jitter
    cdef public type lock_type
    cdef public int64_t max_ttl_ms
    cdef public dict warned

    @cython.locals(ttl_ns=int64_t)
    cpdef int64_t lasting_ns(self, int64_t ttl_ms) except -1

cdef class Hold:
    cdef object __weakref__
    cdef public bytes key
    cdef public bytes secret
    cdef public int64_t ttl_ms
    cdef public uint32_t reached
    cdef public int64_t deadline_ns
    cdef public int64_t validity_ns
    cdef public int state
    cdef public str reason
    cdef public Round origin
    cdef public int item
    cdef public bint told
    cdef public bint unanswered
    cdef public Healing healing
    cdef public Round ending
    cdef public int place
    cdef public int64_t least_ms
    cdef public int64_t process
    cdef public object resource
    cdef public object owner
    cdef public object guard
    cdef public list watchers
    cdef public int64_t due_ns
    cdef public int64_t end_ns
    cdef public object holder
    cdef public object tell
    cdef public object cover
    cdef public int64_t number
    cdef public object context
    cdef public int64_t granted_ns

    cpdef claim(self, object resource, object owner)
    cpdef end(self, Round round, int place, int64_t now)
    cpdef leave(self)
    cpdef _over(self)
    cpdef uncover(self)

    @cython.locals(drift=int64_t)
    cpdef cover_by(self, object standby, Settings settings, int64_t now)

    @cython.locals(due=int64_t, counted=uint32_t)
    cpdef put_off(self, Settings settings, int64_t ttl_ms, int64_t now)

    @cython.locals(until=int64_t)
    cpdef bint is_over(self, int64_t now) except -1

    @cython.locals(bits=uint32_t)
    cpdef uint32_t voters(self) except? 0xFFFFFFFF
    cpdef lose(self, str reason)
