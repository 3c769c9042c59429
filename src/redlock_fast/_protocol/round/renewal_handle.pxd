# See renewal_handle.pyx for the contract.

from libc.stdint cimport int64_t, uint32_t

from redlock_fast._protocol.wire.commands cimport Row
from redlock_fast._protocol.wire.wire cimport Buf

cdef struct Lease:
    int refs            # references: the native renewer's, and one for each command in flight
    bint over           # the lock has ended, or a new `Lease` has replaced this one
    int64_t due_ns      # when the native renewal is due; each ordinary renewal postpones it
    int64_t end_ns      # the time beyond which the lock is never renewed
    int64_t ttl_ms
    int64_t drift_ns    # the clock drift allowance for `ttl_ms`
    int64_t last_ns     # the deadline that the last native renewal gives, if it succeeds
    uint32_t asked      # bits of the masters that may hold the key
    int slot            # the key's hash slot, for a Cluster
    Row* row            # the command table's entry for the renewal command
    int n               # the number of masters
    Buf key_and_token   # both encoded in RESP; stored in this struct's allocation
    int64_t* until_ns   # the deadline that each master has confirmed; 0: none
    # The links of the native renewer's inbox. `link` is the pointer that points to this lease, or
    # NULL if the lease is not in the inbox.
    Lease* next
    Lease** link

cdef class RenewalHandle:
    cdef Lease* lease

    cpdef int postpone(self, int64_t due_ns, uint32_t asked) except -1
    cpdef int64_t until_ns(self, uint32_t counted) noexcept

cdef Lease* new_lease(int n, bytes key, bytes token, int64_t ttl_ms) except NULL
cdef tuple key_and_token(Lease* lease)
cdef bint is_lease_of(Lease* lease, bytes token) noexcept
cdef void drop_lease(Lease* lease) noexcept nogil
cdef bint put_renewal(
    Buf* out, Lease* lease, int64_t ttl_ms, int script, bint full
) noexcept nogil
