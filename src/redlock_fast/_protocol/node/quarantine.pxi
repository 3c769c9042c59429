"""What a client knows of its masters' quarantines and fence counters (rules 16 and 17).

The servers enforce a quarantine. This state only tells the client when to restore a counter.
"""


@cython.final
cdef class Quarantine:
    """The quarantine state of `n` masters.

    Args:
        settings: None without a quarantine. Else the arguments of the handshake's script: the
            longest ttl of all clients, the length of a quarantine, and the fence counter's initial
            value after a quarantine, or b"".
    """

    def __cinit__(self, int n, tuple settings):
        self.n = n
        self.settings = settings
        _, _, first_count = settings or (None, None, None)
        self.restarts_counter = bool(first_count)

    cdef tuple arguments(self, Locator locator):
        """Return one server's quarantine settings. A Sentinel set's quarantine outlasts a view."""
        if not locator.needs_view:
            return self.settings
        max_ttl, lasts_ms, first_count = self.settings
        return max_ttl, b"%d" % (int(lasts_ms) + VIEW_MS + VIEW_MS // 10), first_count

    cdef int note_handshake(self, int i, Handshake handshake, int64_t now) except -1:
        """Update master `i`'s quarantine and fence counter state from a new handshake."""
        self.uncounted_ns[i] = now if handshake.uncounted else 0
        self._lift(i)
        return self._enter(i, handshake.quarantine_ms, now) if handshake.quarantine_ms else 0

    cdef int note_error(self, int i, Replies replies, int64_t now) except -1:
        """Update master `i`'s state after a QUARANTINED or UNCOUNTED error reply."""
        if replies.kind == "UNCOUNTED":
            self.uncounted_ns[i] = self.uncounted_ns[i] or now
            self._lift(i)
        elif replies.kind == "QUARANTINED" and replies.integer:
            self._enter(i, replies.integer, now)
        return 0

    cdef int note_vote(self, int i, bint has_counter, int64_t now) except -1:
        """Record that master `i` is out of quarantine, because it has voted.

        After a quarantine its fence counter is assumed lost. If it is not, SEED does nothing.
        """
        if has_counter:
            self.uncounted_ns[i] = 0
        elif self.quarantined >> i & 1 and not self.restarts_counter:
            self.uncounted_ns[i] = now
        self._lift(i)
        return 0

    cdef int _enter(self, int i, int64_t left_ms, int64_t now) except -1:
        self.quarantined |= <uint32_t> 1 << i
        self.uncounted_ns[i] = 0        # a fence counter cannot be restored during a quarantine
        self.ends[i] = now + min(left_ms, <int64_t> rules.MAX_MS) * 1_000_000
        return 0

    cdef void _lift(self, int i) noexcept:
        self.quarantined &= ~(<uint32_t> 1 << i)
        self.ends[i] = 0

    cdef void forget_ended(self, int64_t now) noexcept:
        """Clear past quarantine end times. A master still in quarantine will report a new one."""
        cdef int i
        for i in range(self.n):
            if self.ends[i] <= now:
                self.ends[i] = 0

    cpdef int64_t ends_ns(self) except -1:
        """The earliest known end of a quarantine; `rules.FOREVER` if there is none.

        It is forgotten when a COUNTER round begins after it, or when that master votes.
        """
        cdef int64_t at = FOREVER
        cdef int i
        for i in range(self.n):
            at = min(at, self.ends[i] or at)
        return at

    cpdef uint32_t uncounted(self, int64_t by_ns) noexcept:
        """Return bits of the masters known by `by_ns` to have lost their fence counters."""
        cdef uint32_t bits = 0
        cdef int i
        for i in range(self.n):
            if 0 != self.uncounted_ns[i] <= by_ns:
                bits |= <uint32_t> 1 << i
        return bits

    def counted(self, uint32_t bits):
        """Mark these masters' fence counters as restored. An UNCOUNTED error undoes that."""
        cdef int i
        for i in range(self.n):
            if bits >> i & 1:
                self.uncounted_ns[i] = 0
