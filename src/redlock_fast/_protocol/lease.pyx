"""Renewals of one lock without a round: their bytes, and what each master has answered.

For the renewer, which has no interpreter: a `Lease` is plain C. Each master counts by itself: until
when a quorum holds the lock follows from the last answer of each.

All under the client's lock, but for what `Cover` says. Never: system calls, clocks.
"""

cimport cython
from libc.stdlib cimport calloc, free
from libc.string cimport memcmp

from redlock_fast._protocol.commands cimport EXTEND, call_of, row_of
from redlock_fast._protocol.wire cimport buf_free, buf_put, put_bulk, put_number


cdef Lease* new_lease(int n, bytes key, bytes token, int64_t ttl_ms, int kind=EXTEND) except NULL:
    """A lease of a lock on `n` masters, with one reference; commands of `kind` renew it."""
    cdef Row* row = row_of(kind)
    cdef Lease* lease = <Lease*> calloc(1, sizeof(Lease) + n * sizeof(int64_t))
    if lease == NULL:
        raise MemoryError("no memory for a lease")
    lease.refs = 1
    lease.row = row
    lease.ttl_ms = ttl_ms
    lease.until_ns = <int64_t*> (lease + 1)
    if (
        put_bulk(&lease.key_and_token, key, len(key)) != 0
        or put_bulk(&lease.key_and_token, token, len(token)) != 0
    ):
        drop_lease(lease)
        raise MemoryError("no memory for a lease")
    return lease


cdef bint is_lease_of(Lease* lease, bytes token) noexcept:
    """Does the lease's token end with this one?"""
    cdef size_t n = len(token), end = lease.key_and_token.n - 2
    return n <= end and memcmp(lease.key_and_token.p + end - n, <char*> token, n) == 0


@cython.linetrace(False)
cdef void drop_lease(Lease* lease) noexcept nogil:
    """One reference less."""
    lease.refs -= 1
    if lease.refs == 0:
        buf_free(&lease.key_and_token)
        free(lease)


@cython.linetrace(False)
cdef bint put_renewal(
    Buf* out, Lease* lease, int64_t ttl_ms, int script, bint full
) noexcept nogil:
    """Append the command. False: there is no memory.

    Args:
        script: the number of the script to run.
        full: with the script's text.
    """
    cdef size_t before = out.n
    cdef Buf* call = call_of(script, full)
    if (
        buf_put(out, b"*6\r\n", 4) == 0
        and buf_put(out, call.p, call.n) == 0
        and put_number(out, 1) == 0
        and buf_put(out, lease.key_and_token.p, lease.key_and_token.n) == 0
        and put_number(out, ttl_ms) == 0
    ):
        return True
    out.n = before
    return False
