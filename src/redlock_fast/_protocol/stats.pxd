# What `Redlock.stats` reports. See stats.pyx.

from libc.stdint cimport int64_t, uint64_t

cdef enum:
    FIRST_NS = 62_500   # the first bucket's upper bound; each further bucket doubles it
    BUCKETS = 22        # the last bucket counts all durations above 65 s
    MAX_NAMES = 8       # the most statistics of each kind

# The sums are doubles, because a thousand held locks would overflow an int64 in 107 days.
cdef struct Total:
    uint64_t count
    double sum_ns

cdef struct Histogram:
    uint64_t counts[BUCKETS]    # per bucket, not cumulative
    double sum_ns

cdef class Counters:
    cdef uint64_t counts[MAX_NAMES]
    cdef Histogram timed[MAX_NAMES]
    cdef Total summed[MAX_NAMES]

    cpdef int count(self, int what) except -1
    cpdef int time(self, int what, int64_t ns) except -1
    cpdef int add(self, int what, int64_t ns) except -1

cdef class NodeStats:
    cdef int64_t replies        # replies, except those that the open connection still counts
    cdef int64_t reconnects     # -1 before the first dial
    cdef readonly dict errors   # counts by outcome
    cdef int64_t took_ns        # the last reply's time since its round began; -1: there was none
    cdef Histogram round_trips  # latencies of single-lock replies that a caller waited for
    cdef int64_t late           # replies that no caller waited for

    cdef int count_error(self, str outcome) except -1
    cdef int add(self, NodeStats other) except -1

cdef extern from "compiler.h":
    int width_of "rl_bit_length"(uint64_t) noexcept nogil

cdef dict read_times(Histogram* h)


cdef inline void add_time(Histogram* h, int64_t ns) noexcept nogil:
    """Add a duration to the histogram."""
    h.counts[min(width_of(<uint64_t> max(ns - 1, 0) // FIRST_NS), BUCKETS - 1)] += 1
    h.sum_ns += ns


cdef inline void time_reply(NodeStats stats, int64_t ns, bint late, bint single) noexcept:
    """Record a reply's latency. The histogram omits `late` replies, which may have sat unread."""
    stats.took_ns = ns
    if late:
        stats.late += 1
    elif single:
        add_time(&stats.round_trips, ns)
