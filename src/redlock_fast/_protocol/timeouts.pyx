"""How long a client waits for its servers."""

cimport cython

SLOW_MS = 50
PATIENCE_MS = 2000
FIXED_CONNECT_MS = 1000


@cython.final
cdef class Timeouts:
    """The time limits of one client. Made by `fixed` or `adaptive`, and never changed.

    Attributes:
        slow_ns: a server that has not replied for this long is slow. A round that has a result
            without that server ends.
        connect_ns: the limit for one attempt to connect.
        patience_ns: how long a round waits for slow servers that it needs. Unless this is 0,
            `slow_ns` is a minimum, which grows with each connection's measured round trip.
        step_ns: how much of its patience a call keeps after a step that has made progress, such
            as connecting.
        per_step: `connect_ns` applies to each step of a handshake, not to their sum.
        is_drop_in: all rounds have the whole patience, like the commands of a client with a socket
            timeout. Otherwise a release has none, and others at most a third of their ttl.
    """

    @staticmethod
    def fixed(int64_t reply_ms, connect_ms=None):
        """Create the timeouts for an explicit `master_timeout`: a slower server has no vote."""
        cdef Timeouts timeouts = Timeouts()
        timeouts.slow_ns = reply_ms * 1_000_000
        timeouts.connect_ns = (connect_ms or FIXED_CONNECT_MS) * 1_000_000
        return timeouts

    @staticmethod
    def adaptive(connect_ms=None, int64_t patience_ms=PATIENCE_MS, bint is_drop_in=False):
        """Create the default timeouts: only a quorum silent for `patience_ms` is an outage."""
        cdef Timeouts timeouts = Timeouts()
        timeouts.slow_ns = min(SLOW_MS, patience_ms) * 1_000_000
        timeouts.connect_ns = (connect_ms or patience_ms) * 1_000_000
        timeouts.patience_ns = patience_ms * 1_000_000
        timeouts.per_step = connect_ms is None
        timeouts.step_ns = timeouts.patience_ns // (
            2 if connect_ms is None and not is_drop_in else 1
        )
        timeouts.is_drop_in = is_drop_in
        return timeouts

    @property
    def reply_ns(self):
        """The longest that a round waits for a reply that it needs."""
        return self.patience_ns or self.slow_ns
