"""Renewals of one lock without a round: their bytes, and what each master has answered.

For the standby, which has no interpreter: a `Lease` is plain C. Each master counts by itself: until
when a quorum holds the lock follows from the last answer of each.

All under the client's lock, but for what `standby.Cover` says. Never: system calls, clocks.
"""

cimport cython
from libc.stdlib cimport calloc, free

from redlock_fast._protocol import scripts
from redlock_fast._protocol.wire cimport buf_free, buf_put, put_bulk, put_number

cdef struct Head:       # how the command begins
    char* p
    size_t n

# By `guarded` and `full`: with a script's hash, or with its text.
cdef Head _heads[2][2]
cdef list _kept = []


def _fill() -> None:
    cdef int i, full
    cdef bytes head
    for i, script in enumerate((scripts.EXTEND, scripts.GUARDED_EXTEND)):
        for full, (verb, what) in enumerate(((b"EVALSHA", script.sha), (b"EVAL", script.text))):
            head = b"*6\r\n$%d\r\n%s\r\n$%d\r\n%s\r\n$1\r\n1\r\n" % (
                len(verb), verb, len(what), what
            )
            _kept.append(head)
            _heads[i][full] = Head(head, len(head))


_fill()


cdef Lease* new_lease(int n, bytes key, bytes token, int64_t ttl_ms) except NULL:
    """A lease of a lock on `n` masters, with one reference."""
    cdef Lease* lease = <Lease*> calloc(1, sizeof(Lease) + n * sizeof(int64_t))
    if lease == NULL:
        raise MemoryError("no memory for a lease")
    lease.refs = 1
    lease.ttl_ms = ttl_ms
    lease.until_ns = <int64_t*> (lease + 1)
    if (
        put_bulk(&lease.key_and_token, key, len(key)) != 0
        or put_bulk(&lease.key_and_token, token, len(token)) != 0
    ):
        drop_lease(lease)
        raise MemoryError("no memory for a lease")
    return lease


@cython.linetrace(False)
cdef void drop_lease(Lease* lease) noexcept nogil:
    """One reference less."""
    lease.refs -= 1
    if lease.refs == 0:
        buf_free(&lease.key_and_token)
        free(lease)


@cython.linetrace(False)
cdef bint put_renewal(
    Buf* out, Lease* lease, int64_t ttl_ms, bint guarded, bint full
) noexcept nogil:
    """Append the command. False: there is no memory.

    Args:
        guarded: masters in quarantine are not to answer.
        full: with the script's text.
    """
    cdef size_t before = out.n
    cdef Head* head = &_heads[guarded][full]
    if (
        buf_put(out, head.p, head.n) == 0
        and buf_put(out, lease.key_and_token.p, lease.key_and_token.n) == 0
        and put_number(out, ttl_ms) == 0
    ):
        return True
    out.n = before
    return False
