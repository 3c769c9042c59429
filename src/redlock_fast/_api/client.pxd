cimport cython
from libc.stdint cimport int64_t

from redlock_fast._api.arguments cimport max_hold_ns, resource_key, ttl_ms, wait_ns
from redlock_fast._api.lifecycle cimport ClientLifecycle
from redlock_fast._api.lock cimport BaseLock
from redlock_fast._locking.hold cimport Hold
from redlock_fast._locking.request cimport Request
from redlock_fast._platform.threads cimport let_others_run

cdef object HELD

cdef class BaseClient(ClientLifecycle):
    cdef Request _last_request

    @cython.locals(waits=int64_t, ms=int64_t, limit=int64_t, last=Request)
    cdef Request _request(self, ttl, wait, bint renew, max_hold, bint fence, bint fair)
    cdef int64_t _new_ttl_ms(self, ttl, int64_t own_ms) except -1

    @cython.locals(own=BaseLock)
    cdef _plan_extend(self, object lock, ttl)

    @cython.locals(own=BaseLock)
    cdef BaseLock _own(self, object lock)
    cdef list _holds(self, list locks)
    cdef bint _confirms(self, Hold hold, confirm) except -1

    @cython.locals(lock=BaseLock, kind=type)
    cdef BaseLock _wrap(self, Hold hold)
    cdef _lock_of(self, Hold hold)
