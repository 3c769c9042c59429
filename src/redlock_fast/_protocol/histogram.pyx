"""Histograms of times, for `Redlock.stats`: plain C to count, a dict to read.

A struct of zeros is an empty one. Counting takes no memory, no clock and no lock: times are told.
"""

from libc.math cimport INFINITY

# The longest time of each bucket, in ms.
BOUNDS = (*[(<int64_t> FIRST_NS << i) / 1e6 for i in range(BUCKETS - 1)], INFINITY)


cdef void add_times(Histogram* h, Histogram* other) noexcept:
    """Count all times of another histogram."""
    cdef int i
    for i in range(BUCKETS):
        h.counts[i] += other.counts[i]
    h.sum_ns += other.sum_ns


cdef dict read_times(Histogram* h):
    """In ms: how many times there were, their sum, and how many were at most each bound.

    Bounds whose own bucket is empty are left out: they have what the last one before them has.
    """
    cdef dict buckets = {}
    cdef uint64_t count = 0
    cdef int i
    for i in range(BUCKETS):
        if h.counts[i]:
            count += h.counts[i]
            buckets[BOUNDS[i]] = count
    return {"count": count, "sum": h.sum_ns / 1e6, "buckets": buckets}
