cimport cython
from libc.stdint cimport int64_t

from redlock_fast._locking.call cimport Call
from redlock_fast._locking.hold cimport Hold, new_hold
from redlock_fast._locking.request cimport Request
from redlock_fast._locking.session cimport Session
from redlock_fast._protocol.round.round cimport Round, new_round

cdef object HELD


@cython.final
cdef class _Acquisition:
    cdef Session session
    cdef Request request
    cdef Call call
    cdef object names, holder
    cdef list keys, held
    cdef Py_ssize_t renewed
    cdef int64_t wait_ns

    cpdef bint expire_if_due(self) except -1
