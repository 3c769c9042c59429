# How long the replies of one connection take, and so when one is overdue. `Connection.latency`
# embeds this struct.

from libc.stdint cimport int64_t

from redlock_fast._protocol.timeouts cimport Timeouts

cdef enum:
    SLOW_TRIPS = 4                  # a server is slow after this many of its round trips
    MAX_SLOW_NS = 1_000_000_000     # caps the reply timeout, unless a round trip is about as long

cdef struct Latency:
    int64_t slow_ns     # a reply is overdue after this much silence
    int64_t took_ns     # the last round trip; in the handshake, the fastest
    int64_t trip_ns     # network latency, taken from the fastest step of connecting
    bint late           # the last reply was read after its round had ended


cdef inline int64_t overdue_after(int64_t trip_ns, int64_t max_ns, Timeouts timeouts) noexcept:
    """Return how long a reply may take before it is overdue, given a round trip of `trip_ns`."""
    cdef int64_t slow_ns = max(min(SLOW_TRIPS * trip_ns, MAX_SLOW_NS), trip_ns + trip_ns // 4)
    return max(timeouts.slow_ns, min(slow_ns, max_ns, timeouts.patience_ns))


cdef inline void time_connect_step(Latency* latency, int64_t took_ns, Timeouts timeouts) noexcept:
    """Time any step of connecting. The slowest step so far sets `slow_ns`."""
    latency.slow_ns = max(latency.slow_ns, overdue_after(took_ns, timeouts.connect_ns, timeouts))
    latency.trip_ns = min(latency.trip_ns or took_ns, took_ns)


cdef inline void time_handshake_reply(Latency* latency, int64_t took_ns) noexcept:
    """Time a command of the handshake. The fastest one estimates the round trip."""
    if latency.took_ns == 0 or took_ns < latency.took_ns:
        latency.took_ns = max(took_ns, 1)


cdef inline void end_connecting(Latency* latency, Timeouts timeouts) noexcept:
    """Base `slow_ns` on the handshake's round trip, because the slower steps do not recur."""
    latency.slow_ns = overdue_after(latency.took_ns, timeouts.patience_ns, timeouts)


cdef inline void adapt_to_reply(Latency* latency, bint was_suspect, Timeouts timeouts) noexcept:
    """Adapt `slow_ns` to the last reply of a read.

    It rises by at most a quarter per read, so that one stall hardly delays the next spare. A reply
    that no caller waited for may have been read long after its arrival, and so is ignored.
    """
    cdef int64_t max_ns = latency.slow_ns + latency.slow_ns // 4
    if timeouts.patience_ns and (was_suspect or not latency.late):
        latency.slow_ns = overdue_after(latency.took_ns, max_ns, timeouts)
