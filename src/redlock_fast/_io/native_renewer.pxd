# See native_renewer.pyx for the contract.

from libc.stdint cimport int64_t

from redlock_fast._protocol.engine cimport Engine
from redlock_fast._protocol.renewal_handle cimport RenewalHandle, Lease
from redlock_fast._io.reactor cimport Reactor
from redlock_fast._platform.threads cimport NativeThread, Semaphore

cdef struct Entry:
    int64_t at                  # when to check the lease; no later than its `due_ns`
    Lease* lease

cdef class NativeHandle(RenewalHandle):
    cdef NativeRenewer native_renewer

cdef class NativeRenewer:
    cdef object __weakref__
    cdef Reactor reactor
    cdef Engine engine
    cdef NativeThread thread
    cdef int tid
    cdef bint started           # `thread` was started, and has not been joined yet
    cdef bint ending            # asks the thread to exit
    cdef bint halted            # the thread must never be started again
    cdef int handles             # the count of how many locks in `heap` are still renewed
    cdef Semaphore wakeup       # posted to wake the thread before `wake_ns`
    # These fields are guarded by the client's lock.
    cdef public bint running    # the thread will check the heap at least once more
    cdef int64_t wake_ns        # when the thread will next wake up
    cdef Entry* heap
    cdef Py_ssize_t count
    cdef Py_ssize_t room
    cdef Py_ssize_t purge_at    # the heap size at which ended leases are purged

    cpdef RenewalHandle renewal_handle(
        self, bytes key, bytes token, int64_t ttl_ms, int64_t drift_ns, int64_t end_ns
    )
    cpdef start(self)
    cpdef end(self)
    cpdef halt(self)
    cdef bint _add(self, Lease* lease) except *
    # These methods need the client's lock.
    cdef bint _push(self, Lease* lease, int64_t at) noexcept nogil
    cdef Lease* _pop(self) noexcept nogil
    cdef void _purge_ended(self) noexcept nogil
    cdef void _renew_due(self, int64_t now) noexcept nogil
    cdef void _renew(self, Lease* lease, int64_t now) noexcept nogil
    # The thread's main function.
    cdef void work(self) noexcept nogil
