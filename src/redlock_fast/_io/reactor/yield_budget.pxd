# Rations the CPU yields before a shared write.
#
# A yield lets threads that are about to queue commands do so, and one write then takes them all. On
# a busy machine it gives a whole time slice to another process instead.

from libc.stdint cimport int64_t

cdef enum:
    # A yield counts as slow if it takes longer than SLOW_YIELD_NS, plus CALLER_NS for each time
    # that a caller queued a command meanwhile.
    SLOW_YIELD_NS = 500_000
    CALLER_NS = 50_000
    # Slow yields may take 1 / YIELD_PARTS of the time, averaged over YIELD_WINDOW_NS.
    YIELD_PARTS = 20
    YIELD_WINDOW_NS = 200_000_000

cdef struct YieldBudget:
    int64_t from_ns     # no thread yields before this time


cdef inline void charge_yield(
    YieldBudget* budget, int64_t start_ns, int64_t end_ns, int64_t callers
) noexcept nogil:
    """Account for a yield, during which other callers queued a command this many times."""
    cdef int64_t took_ns = min(end_ns - start_ns, <int64_t> YIELD_WINDOW_NS)
    if took_ns > SLOW_YIELD_NS + callers * CALLER_NS:
        budget.from_ns = max(budget.from_ns, start_ns - YIELD_WINDOW_NS) + YIELD_PARTS * took_ns
