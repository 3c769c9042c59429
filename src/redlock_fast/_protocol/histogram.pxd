# Times, counted into buckets. See histogram.pyx for the contract.

from libc.stdint cimport int64_t, uint64_t

cdef enum:
    FIRST_NS = 62_500   # the longest time of the first bucket; it doubles from one to the next,
    BUCKETS = 22        # ... but the last one holds all that took longer than 65 s

cdef struct Histogram:
    uint64_t counts[BUCKETS]    # of each bucket alone
    int64_t sum_ns

cdef extern from "compiler.h":
    int width_of "rl_bit_length"(uint64_t) noexcept nogil


cdef inline void add_time(Histogram* h, int64_t ns) noexcept nogil:
    """Count one time."""
    h.counts[min(width_of(<uint64_t> max(ns - 1, 0) // FIRST_NS), BUCKETS - 1)] += 1
    h.sum_ns += ns


cdef void add_times(Histogram* h, Histogram* other) noexcept
cdef dict read_times(Histogram* h)
