cimport cython
from libc.stdint cimport int64_t

from redlock_fast._locking.request cimport Settings
from redlock_fast._locking.session cimport Session
from redlock_fast._platform.forks cimport generation

# The hot methods are not cpdef: with a `__dict__`, each such call would look for an override.
cdef class ClientLifecycle:
    cdef object __weakref__
    cdef dict __dict__
    cdef readonly Session _session
    cdef readonly Settings _settings
    cdef public type _lock_type, _group_type
    cdef object _options
    cdef int64_t _process
    cdef list _inherited
    cdef dict _late
    cdef object _timeouts, _owner
    cdef readonly bytes _prefix
    cdef bint _confirm
    cdef bint _keep_gil
    cdef Py_ssize_t _entries
    cdef tuple _quarantine
    cdef bint _fence_from_clock

    @cython.locals(session=Session, process=int64_t)
    cdef _set_up(self, bint closed, Session previous=*)
    cdef Session _current(self)
    cdef bint _has_own_session(self) noexcept

    @cython.locals(session=Session)
    cdef _enter(self)
    cdef bint _count_exit(self) except -1
