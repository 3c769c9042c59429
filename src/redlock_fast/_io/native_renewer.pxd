# See native_renewer.pyx for the contract.

from libc.stdint cimport int64_t

from redlock_fast._protocol.engine cimport Engine
from redlock_fast._protocol.renewal_handle cimport RenewalHandle, Lease
from redlock_fast._io.reactor cimport Reactor
from redlock_fast._platform.threads cimport NativeThread, Semaphore

cdef struct Entry:
    int64_t at                  # when to look at it: no later than it is due
    Lease* lease

cdef class NativeHandle(RenewalHandle):
    cdef NativeRenewer native_renewer

cdef class NativeRenewer:
    cdef object __weakref__
    cdef Reactor reactor
    cdef Engine engine
    cdef NativeThread thread
    cdef int tid
    cdef bint started           # `thread` is to be joined
    cdef bint ending            # it is to end,
    cdef bint halted            # ... and no other one to start
    cdef int handles             # locks that are there
    cdef Semaphore bell         # posted when it is to wake earlier than it meant to
    # with the client's lock
    cdef public bint running    # the thread will look again
    cdef int64_t wake_ns        # when
    cdef Entry* heap
    cdef Py_ssize_t count
    cdef Py_ssize_t room
    cdef Py_ssize_t most        # entries, before void ones are looked for

    cpdef RenewalHandle renewal_handle(
        self, bytes key, bytes token, int64_t ttl_ms, int64_t drift_ns, int64_t end_ns
    )
    cpdef start(self)
    cpdef end(self)
    cpdef halt(self)
    cdef bint _add(self, Lease* lease) except *
    # with the client's lock
    cdef bint _push(self, Lease* lease, int64_t at) noexcept nogil
    cdef Lease* _pop(self) noexcept nogil
    cdef void _sift(self) noexcept nogil
    cdef void _look(self, int64_t now) noexcept nogil
    cdef void _renew(self, Lease* lease, int64_t now) noexcept nogil
    # the thread
    cdef void work(self) noexcept nogil
