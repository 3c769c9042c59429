# Counts the reply lines of one socket without parsing them, so that a waiting thread is woken only
# when its replies have arrived.

from libc.stdint cimport int64_t

cdef enum:
    MAX_TAIL = 64 * 1024    # bytes per line; beyond this, the reactor ends the connection

cdef struct LineCount:
    size_t tail             # bytes that were read since the last line feed


cdef inline int64_t count_lines(
    LineCount* count, const char* at, Py_ssize_t size, bint* may_never_end
) noexcept nogil:
    """Return how many lines end in these bytes. Sets `may_never_end` if the rest is no reply."""
    cdef const char* end = at + size
    cdef Py_ssize_t i
    cdef int64_t lines = 0
    for i in range(size):
        lines += at[i] == c'\n'
    if lines:
        count.tail = 0
        at = end
        while (at - 1)[0] != c'\n':
            at -= 1
    may_never_end[0] = count.tail == 0 and at < end and at[0] not in b"+:-$"
    count.tail += end - at
    may_never_end[0] |= count.tail > MAX_TAIL
    return lines
