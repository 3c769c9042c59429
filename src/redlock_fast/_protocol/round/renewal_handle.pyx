"""The state of one lock's native renewals: their command, and each master's last reply.

A `Lease` is plain C, because the native renewer runs without the GIL. These renewals have no round:
the deadline that a quorum has confirmed is computed from each master's last reply.

Only the methods of `RenewalHandle` work without the client's lock. Nothing here does I/O.
"""

cimport cython
from libc.stdlib cimport free, malloc
from libc.string cimport memcmp, memset

from redlock_fast._protocol.wire.commands cimport EXTEND, call_of, row_of
from redlock_fast._protocol.wire.wire cimport BULK_ROOM, buf_put, put_bulk, put_number


cdef class RenewalHandle:
    """The session's handle for one lock's native renewal, which ends when this object is freed."""

    def renew_with(self, int kind):
        """Renew by commands of this kind instead of EXTEND. Call it before `postpone`."""
        self.lease.row = row_of(kind)

    cpdef int postpone(self, int64_t due_ns, uint32_t asked) except -1:
        """Renew the lock at `due_ns`, not before, on the masters whose bits are in `asked`.

        Atomic sections call this, so it must neither release the GIL nor run Python code.
        """
        raise NotImplementedError

    cpdef int64_t until_ns(self, uint32_t counted) noexcept:
        """Return the latest deadline confirmed by a quorum, among the masters in `counted`.

        Returns 0 if there is none.
        """
        cdef int64_t at, best = 0
        cdef int i, j, have, n = self.lease.n
        for i in range(n):
            at = self.lease.until_ns[i]
            have = 0
            for j in range(n):
                have += counted >> j & 1 and self.lease.until_ns[j] >= at
            if have > n // 2 and at > best:
                best = at
        return best

    @property
    def in_flight(self):
        """May a renewal that no quorum has confirmed still be carried out?"""
        raise NotImplementedError


cdef Lease* new_lease(int n, bytes key, bytes token, int64_t ttl_ms) except NULL:
    """Allocate the native renewal state of a lock on `n` masters, with one reference."""
    cdef size_t head = sizeof(Lease) + n * sizeof(int64_t)
    cdef size_t room = len(key) + len(token) + 2 * BULK_ROOM    # so `put_bulk` allocates nothing
    cdef Lease* lease = <Lease*> malloc(head + room)
    if lease == NULL:
        raise MemoryError("no memory for a lease")
    memset(lease, 0, head)
    lease.refs = 1
    lease.n = n
    lease.row = row_of(EXTEND)
    lease.ttl_ms = ttl_ms
    lease.until_ns = <int64_t*> (lease + 1)
    lease.key_and_token = Buf(<char*> lease + head, 0, room)
    put_bulk(&lease.key_and_token, key, len(key))
    put_bulk(&lease.key_and_token, token, len(token))
    return lease


cdef tuple key_and_token(Lease* lease):
    """The key and the token of a lease, decoded."""
    size, _, rest = lease.key_and_token.p[1:lease.key_and_token.n].partition(b"\r\n")
    return rest[:int(size)], rest[int(size) + 2:-2].partition(b"\r\n")[2]


cdef bint is_lease_of(Lease* lease, bytes token) noexcept:
    """Does the lease's token end with `token`?"""
    cdef size_t n = len(token), end = lease.key_and_token.n - 2
    return n <= end and memcmp(lease.key_and_token.p + end - n, <char*> token, n) == 0


@cython.linetrace(False)
cdef void drop_lease(Lease* lease) noexcept nogil:
    """Release one reference to the lease, and free it after the last."""
    lease.refs -= 1
    if lease.refs == 0:
        free(lease)


@cython.linetrace(False)
cdef bint put_renewal(
    Buf* out, Lease* lease, int64_t ttl_ms, int script, bint full
) noexcept nogil:
    """Append the command of a native renewal. Returns False if out of memory.

    Args:
        script: the number of the script to run.
        full: use EVAL instead of EVALSHA.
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
