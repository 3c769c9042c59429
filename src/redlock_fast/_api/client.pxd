# C types of client.py, for speed only.

cimport cython
from libc.stdint cimport int64_t

from redlock_fast._protocol.fleet cimport Fleet
from redlock_fast._protocol.round cimport Round
from redlock_fast._platform.clock cimport now_ns
from redlock_fast._platform.forks cimport generation
from redlock_fast._platform.threads cimport let_others_run
from redlock_fast._api.arguments cimport resource_key, ttl_ms
from redlock_fast._locking.hold cimport Hold, Settings
from redlock_fast._locking.schedule cimport Renewals
from redlock_fast._locking.wait_queue cimport Lines, first_try, hand_on

cdef class BaseClient:
    cdef object __weakref__
    cdef dict __dict__
    cdef readonly Fleet _fleet
    cdef readonly Settings _settings
    cdef readonly Renewals _renewals
    cdef readonly Lines _lines
    cdef readonly object _fences
    cdef object _options
    cdef object _inherited
    cdef int64_t _master_timeout_ns
    cdef int64_t _connect_timeout_ns
    cdef bint _confirm
    cdef tuple _quarantine
    cdef object _traces

    @cython.locals(client=BaseClient)
    cpdef list _alone(self)

    cdef Fleet _own_fleet(self)

    @cython.locals(settings=Settings, key=bytes, ms=int64_t)
    cpdef Round _first_try(self, object resource, object ttl, object wait, bint fence)

    @cython.locals(lines=Lines)
    cpdef bint _hand_on(self, Hold lock) except *

    @cython.locals(round=Round)
    cpdef _let_go(self, Hold lock, bint unheard=*)

    @cython.locals(hold=Hold)
    cpdef _claimed(self, object lock, object resource)

    @cython.locals(hold=Hold)
    cpdef _check(self, object lock)

    @cython.locals(hold=Hold)
    cpdef bint _releasable(self, object lock) except *

    @cython.locals(now=int64_t, end_ns=int64_t, due=int64_t)
    cpdef int64_t _renewing(self, Hold lock, object holder, object tell, int64_t limit_ns) except -1
