"""The failures of a node, or of a Cluster's lookups: the backoff, and the events for the log."""

# A server that fails now and then is logged as recovered after this long without a failure.
cdef int64_t STABLE_NS = 10_000_000_000


@cython.final
cdef class Health:
    """Trouble is reported once, and so is the recovery from it."""

    def __cinit__(self, Locator locator, Shared shared):
        self.locator = locator
        self.shared = shared
        self.outcome = "connecting"
        self.cause = ""

    cdef int note(self, str outcome, str cause) except -1:
        """Keep this as the last failure, for messages."""
        self.outcome = outcome
        self.cause = cause
        return 0

    cdef str describe(self):
        """The cause of the last failure, with the name of an announced server."""
        return self.locator.label + self.cause

    cdef int fail(self) except -1:
        """Count the failure that was noted last, and report it."""
        self.failures += 1
        return self.report(self.outcome, self.describe())

    cdef int back_off(self, bint refused_set, int64_t now) except -1:
        """As `fail`, and no SET or dial follows for a time that grows with the failures."""
        self.fail()
        if refused_set:
            self.refusal = self.outcome
        self.retry_ns = now + self.shared.backoff_ns(self.failures)
        return 0

    cdef int disconnected(self, str outcome, str cause, bint was_well, int64_t now) except -1:
        """The connection has ended. If it `was_well`, that is no failure."""
        self.note(outcome, cause)
        self.failed_ns = now
        if was_well:
            self.failures = self.retry_ns = 0
            return 0
        return self.back_off(False, now)

    cdef int served(self, bint stored, bint extended, int64_t now) except -1:
        """The server has given a usable reply: to a SET if `stored`, or it has `extended` a key.

        A server that refuses locks still replies to queries, so only a write shows its recovery.
        """
        if stored or extended and self.refusal in _REFUSES_WRITES:
            self.refusal = None
        return self.recover(now) if self.refusal is None else 0

    cdef int recover(self, int64_t now) except -1:
        """End the backoff. Soon after another recovery, this one is reported only if it lasts."""
        self.failures = 0
        if self.reported and now >= self.stable_ns:
            self.reported = False
            self.shared.events.append((self.locator.options.address, "recovered", ""))
        if self.is_failing:
            self.is_failing = False
            self.stable_ns = now + STABLE_NS
        return 0

    cdef int report(self, str outcome, str cause) except -1:
        self.is_failing = True
        if self.refusal is not None and outcome in _AWAY:       # that is a different failure
            self.refusal = None
            self.reported = False
        if not self.reported:
            self.reported = True
            self.shared.events.append((self.locator.options.address, outcome, cause))
        return 0

    cdef bint needs_change(self) noexcept:
        """Will the server take nothing until settings are changed?"""
        return self.failures > 0 and self.outcome == "CONFIG"
