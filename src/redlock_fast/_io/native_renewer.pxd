# See native_renewer.pyx for the contract.

from libc.stdint cimport int64_t

from redlock_fast._protocol.engine.engine cimport Engine
from redlock_fast._protocol.round.renewal_handle cimport RenewalHandle, Lease
from redlock_fast._io.reactor.reactor cimport Reactor
from redlock_fast._platform.threads cimport Mutex, NativeThread, Semaphore

cdef struct Entry:
    int64_t at                  # when to check the lease; no later than its `due_ns`
    Lease* lease

cdef class NativeHandle(RenewalHandle):
    cdef NativeRenewer native_renewer
    cdef bint listed            # the native renewer has been given the lease

cdef class NativeRenewer:
    cdef object __weakref__
    cdef Reactor reactor
    cdef Engine engine
    cdef NativeThread thread
    cdef int tid
    cdef bint started           # `thread` was started, and has not been joined yet
    cdef bint halted            # the thread must never be started again
    cdef Semaphore wakeup       # posted to wake the thread before `wake_ns`
    # Guards the next group of fields, and what a handle and the thread both use of a lease.
    cdef Mutex mutex
    cdef public bint running    # the thread will check the inbox at least once more
    cdef bint ending            # asks the thread to exit
    cdef bint added             # a lease has been added since the thread's last long sleep began
    cdef int64_t wake_ns        # when the thread will next wake up
    cdef Lease* inbox           # the oldest lease that is not in the heap yet
    cdef Lease** inbox_end      # the pointer to set to the next new lease
    cdef Py_ssize_t ended       # how many leases in the heap belong to ended locks
    # While the thread runs, no other thread uses these fields.
    cdef Entry* heap
    cdef Py_ssize_t count
    cdef Py_ssize_t room

    cpdef RenewalHandle renewal_handle(
        self, bytes key, bytes token, int64_t ttl_ms, int64_t drift_ns, int64_t end_ns
    )
    cpdef start(self)
    cpdef end(self)
    cpdef halt(self)
    cdef bint _is_needed(self) noexcept
    cdef bint _is_ending(self) noexcept nogil
    # These methods need `mutex`.
    cdef void _add(self, Lease* lease) noexcept nogil
    cdef void _unlink(self, Lease* lease) noexcept nogil
    cdef bint _drop_if_ended(self, Lease* lease) noexcept nogil
    cdef void _renew(self, Lease* lease, int64_t now) noexcept nogil
    # These methods belong to the thread.
    cdef bint _make_room(self) noexcept nogil
    cdef void _push(self, Lease* lease, int64_t at) noexcept nogil
    cdef Lease* _pop(self) noexcept nogil
    cdef void _empty_inbox(self) noexcept nogil
    cdef void _purge_ended(self) noexcept nogil
    cdef void _renew_due(self, int64_t now) noexcept nogil
    cdef int64_t _plan_sleep(self, int64_t now) noexcept nogil
    cdef void work(self) noexcept nogil
