# See renewal_handle.pyx for the contract.

from libc.stdint cimport int64_t, uint32_t

from redlock_fast._protocol.commands cimport Row
from redlock_fast._protocol.wire cimport Buf

cdef struct Lease:
    int refs            # the renewer's own, and one for each command in flight
    bint over           # the lock has ended, or has another lease
    int64_t due_ns      # when it is to be renewed; a plan that renews it puts that off
    int64_t end_ns      # the lock is not held for longer than this
    int64_t ttl_ms
    int64_t drift_ns    # of that
    int64_t last_ns     # until when the last renewal is good
    uint32_t asked      # bits of the masters that may hold the key
    int slot            # of its key, in a Cluster
    Row* row            # of the command that renews it
    int n               # masters
    Buf key_and_token   # as they stand in the command; in the same allocation
    int64_t* until_ns   # by master: until when it has confirmed the lock; 0: it has not

cdef extern from "compiler.h":
    """
    /* All that was written before is seen by the thread that frees it. */
    #define end_lease(lease) rl_store_release(&(lease)->over, 1)
    """
    void end_lease(Lease*) noexcept nogil

cdef class RenewalHandle:
    cdef Lease* lease
    cdef bint listed    # by the renewer

    cpdef int postpone(self, int64_t due_ns, uint32_t asked) except -1
    cpdef int64_t until_ns(self, uint32_t counted) noexcept
    cdef int enlist(self) except -1

cdef Lease* new_lease(int n, bytes key, bytes token, int64_t ttl_ms) except NULL
cdef tuple key_and_token(Lease* lease)
cdef bint is_lease_of(Lease* lease, bytes token) noexcept
cdef void drop_lease(Lease* lease) noexcept nogil
cdef bint put_renewal(
    Buf* out, Lease* lease, int64_t ttl_ms, int script, bint full
) noexcept nogil
