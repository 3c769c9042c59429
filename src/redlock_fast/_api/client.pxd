cimport cython
from libc.stdint cimport int64_t

from redlock_fast._api.arguments cimport max_hold_ns, resource_key, ttl_ms, wait_ns
from redlock_fast._api.lock cimport BaseLock
from redlock_fast._locking.hold cimport Hold
from redlock_fast._locking.request cimport Request, Settings
from redlock_fast._locking.session cimport Session
from redlock_fast._platform.forks cimport generation
from redlock_fast._platform.threads cimport let_others_run

cdef object HELD

# The hot methods are not cpdef: with a `__dict__`, each such call would look for an override.
cdef class BaseClient:
    cdef object __weakref__
    cdef dict __dict__
    cdef readonly Session _session
    cdef readonly Settings _settings
    cdef public type _lock_type, _group_type
    cdef object _options
    cdef list _inherited
    cdef dict _late
    cdef object _timeouts, _owner
    cdef readonly bytes _prefix
    cdef bint _confirm
    cdef bint _keep_gil
    cdef Py_ssize_t _entries
    cdef tuple _quarantine
    cdef Request _last_request

    @cython.locals(session=Session)
    cdef _set_up(self, bint closed, Session previous=*)
    cdef Session _current(self)

    @cython.locals(session=Session)
    cdef _enter(self)
    cdef bint _leave(self) except -1

    @cython.locals(waits=int64_t, ms=int64_t, limit=int64_t, last=Request)
    cdef Request _request(self, ttl, wait, bint renew, max_hold, bint fence, bint fair)

    @cython.locals(own=BaseLock)
    cdef BaseLock _own(self, object lock)
    cdef list _holds(self, list locks)

    @cython.locals(lock=BaseLock, kind=type)
    cdef BaseLock _wrap(self, Hold hold)
    cdef _lock_of(self, Hold hold)
