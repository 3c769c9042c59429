"""The failures of a node, or of a Cluster's lookups: the backoff, and the events for the log."""

# A server that fails now and then is logged as recovered after this long without a failure.
cdef int64_t STABLE_NS = 10_000_000_000
# The shortest idle timeout that Redis can have. It exceeds the longest backoff, so reopening such
# connections at once adds no load.
cdef int64_t IDLE_NS = 1_000_000_000


cdef inline bint _has_idled(Connection connection, int64_t now) noexcept:
    """Has a ready connection been idle for so long that its server counts as healthy?

    That takes the place of a usable reply, which a server that gets no command never sends.
    """
    return not replies_due(connection) and now - connection.pipeline.quiet_ns >= IDLE_NS


@cython.final
cdef class Health:
    """Tracks a server's failures and backoff. Logs each outage once, and its recovery once."""

    def __cinit__(self, Locator locator, NodeContext shared):
        self.locator = locator
        self.shared = shared
        self.outcome = STILL_CONNECTING
        self.cause = ""

    cdef int note(self, str outcome, str cause, str reason=None) except -1:
        """Record the latest failure, for error messages."""
        self.outcome = outcome
        self.cause = cause
        self.reason = reason
        return 0

    cdef int explain(self, Round round, int master) except -1:
        """Record the latest failure in a round, as that of this master."""
        return round.explain(master, self.outcome, self.describe(), self.reason)

    cdef str describe(self):
        """Return the cause of the last failure, prefixed with a discovered server's address."""
        return self.locator.label + self.cause

    cdef int fail(self) except -1:
        """Count and log the failure that `note` has recorded."""
        self.failures += self.failures < INT_MAX
        return self.report(self.outcome, self.describe(), self.reason)

    cdef int back_off(self, bint refused_set, int64_t now) except -1:
        """Count a failure, and suspend SETs and dials for a time that grows with each failure."""
        self.fail()
        if refused_set:
            self.refusal = self.outcome
        self.retry_ns = now + self.shared.backoff_ns(self.failures)
        return 0

    cdef int disconnected(self, bint was_healthy, int64_t now) except -1:
        """Back off after a connection's end, unless it was healthy. Call `note` first."""
        self.failed_ns = now
        if was_healthy:
            self.failures = self.retry_ns = 0
            return 0
        return self.back_off(False, now)

    cdef int served(self, bint stored, bint extended, int64_t now) except -1:
        """Record a usable reply. `stored`: it was to a SET. `extended`: it confirmed an extension.

        A server that refuses locks still replies to queries, so only a write shows its recovery.
        """
        if stored or extended and self.refusal in _REFUSES_WRITES:
            self.refusal = None
        return self.recover(now) if self.refusal is None else 0

    cdef int note_idle(self, Connection connection, int64_t now) except -1:
        """Recover if a ready connection has idled, unless an error on it has begun a backoff."""
        if self.retry_ns == 0 and _has_idled(connection, now):
            self.served(False, False, now)
        return 0

    cdef int recover(self, int64_t now) except -1:
        """Reset the failure count. A recovery soon after another one is logged only if it lasts."""
        self.failures = 0
        if self.reported and now >= self.stable_ns:
            self.reported = False
            self.shared.events.append((self.locator.options.address, "recovered", "", None))
        if self.is_failing:
            self.is_failing = False
            self.stable_ns = now + STABLE_NS
        return 0

    cdef int report(self, str outcome, str cause, str reason=None) except -1:
        self.is_failing = True
        if self.refusal is not None and outcome in _UNREACHABLE:    # log this new failure too
            self.refusal = None
            self.reported = False
        if not self.reported and not (outcome == QUARANTINED and self.locator.options.enrolling):
            self.reported = True
            self.shared.events.append((self.locator.options.address, outcome, cause, reason))
        return 0

    cdef bint is_misconfigured(self) noexcept:
        """Is the server unusable until the configuration is changed?"""
        return self.failures > 0 and self.outcome == CONFIG
