"""Renewals of one lock without a round: their bytes, and what each master has answered.

For the renewer, which has no interpreter: a `Lease` is plain C. Each master counts by itself: until
when a quorum holds the lock follows from the last answer of each.

All under the client's lock, but for the methods of `RenewalHandle`. Never: system calls, clocks.
"""

cimport cython
from libc.stdlib cimport free, malloc
from libc.string cimport memcmp, memset

from redlock_fast._protocol.commands cimport EXTEND, call_of, row_of
from redlock_fast._protocol.wire cimport BULK_ROOM, buf_put, put_bulk, put_number


cdef class RenewalHandle:
    """The session's side of a lease. The lock is renewed for as long as this object lives."""

    def renew_with(self, int kind):
        """Renew by commands of this kind instead of EXTEND. Call it before `postpone`."""
        self.lease.row = row_of(kind)

    cpdef int postpone(self, int64_t due_ns, uint32_t asked) except -1:
        """Renew the lock at `due_ns`, not before, on the masters whose bits are in `asked`."""
        self.lease.asked = asked
        self.lease.due_ns = due_ns
        return 0 if self.listed else self.enlist()

    cdef int enlist(self) except -1:
        """Give the lease to the renewer, and set `listed` if it has taken it."""
        raise NotImplementedError

    cpdef int64_t until_ns(self, uint32_t counted) noexcept:
        """Until when a quorum of the masters `counted` has confirmed the lock; 0: none has."""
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
        cdef int i, have = 0
        for i in range(self.lease.n):
            have += self.lease.until_ns[i] >= self.lease.last_ns
        return self.lease.refs > 1 and have <= self.lease.n // 2


cdef Lease* new_lease(int n, bytes key, bytes token, int64_t ttl_ms) except NULL:
    """A lease of a lock on `n` masters, with one reference."""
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
    """Does the lease's token end with this one?"""
    cdef size_t n = len(token), end = lease.key_and_token.n - 2
    return n <= end and memcmp(lease.key_and_token.p + end - n, <char*> token, n) == 0


@cython.linetrace(False)
cdef void drop_lease(Lease* lease) noexcept nogil:
    """One reference less."""
    lease.refs -= 1
    if lease.refs == 0:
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
