# Whether a thread keeps the GIL while it waits: the `keep_gil` setting.
#
# Beside a CPU-bound thread, reacquiring the GIL takes a switch interval of 5 ms, or many round
# trips. In that case, a client's only caller keeps the GIL during short waits.

# The GIL is kept if reacquiring it takes longer than this on average.
cdef int64_t SLOW_GIL_NS = 1_500_000
# The longest wait with the GIL. With the TLS fallback it covers a hosted server's round trip,
# because `ssl` also releases the GIL twice per round, and each release can cost a switch interval.
cdef int64_t KEEP_GIL_NS = 1_000_000
cdef int64_t KEEP_GIL_SSL_NS = 2_000_000
# The count of waits with the GIL between two measurements of the delay.
cdef int KEEP_GIL_WAITS = 64
cdef enum:
    # The GIL is released again after this many waits in a row that kept it, but got no reply.
    MAX_MISSES = 3
    # The average delay after those misses. It takes about 40 waits to rise above `SLOW_GIL_NS`.
    MISSED_DELAY_NS = -1_000_000_000
    # A measurement counts as at most this many times `SLOW_GIL_NS`.
    OUTLIER_FACTOR = 4
    # A measurement moves the average by 1 / 2**AVERAGE_SHIFT of their difference.
    AVERAGE_SHIFT = 3

# Waits that have kept the GIL, in all clients.
cdef int64_t _kept_gil = 0


cdef inline void wait_by_policy(
    GilPolicy* policy, PollGroup group, WaitSlot* w, int64_t until, bint may_keep
) noexcept:
    """Call `PollGroup.wait`. Keep the GIL only if `may_keep` and reacquiring it has been slow."""
    global _kept_gil
    cdef int64_t woke, delay, kept = _kept_gil
    if not may_keep or group.engine.active_rounds > 1:
        policy.waits = 0
        with nogil:
            group.wait(w, until)
    elif policy.waits:
        policy.waits -= 1
        _kept_gil += 1
        until = clock_ns() + (KEEP_GIL_SSL_NS if group.sockets.fallback_masters else KEEP_GIL_NS)
        group.wait(w, until)
        policy.misses = policy.misses + 1 if clock_ns() >= until else 0
        if policy.misses >= MAX_MISSES:     # replies are too slow to keep the GIL
            policy.waits = 0
            policy.delay_ns = MISSED_DELAY_NS
    else:
        with nogil:
            group.wait(w, until)
            woke = clock_ns()
        # Cap outliers, and ignore GIL delays that this library's other callers caused.
        delay = min(clock_ns() - woke, OUTLIER_FACTOR * SLOW_GIL_NS)
        if kept != _kept_gil or group.engine.active_rounds > 1:
            delay = 0
        policy.delay_ns += (delay - policy.delay_ns) >> AVERAGE_SHIFT
        if policy.delay_ns > SLOW_GIL_NS:
            policy.waits = KEEP_GIL_WAITS
