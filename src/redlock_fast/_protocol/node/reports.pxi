"""Words a node's state for people: in the reports of a round's error, and in `Redlock.stats()`."""

_STATES = ("down", "connecting", "greeting", "ready")
# A full server, and a proxy without its server, both close a TLS connection without a reply.
_CLOSED_BEFORE_TLS = "; it may have reached maxclients, or be down behind a proxy"
# A shorter `connect_timeout` was probably meant as seconds, and says nothing about the server.
cdef int64_t PLAUSIBLE_CONNECT_MS = 100


cdef dict stats_row(
    Health health, NodeStats counts, PendingDeletes deletes, int state, bint suspect
):
    """Return a master's entry in `Redlock.stats()`, without the open connection's counts."""
    return {
        "address": health.locator.options.address,
        "state": "suspect" if suspect else _STATES[state],
        "in_flight": 0,
        "pending_deletes": sum([entry[2] for entry in deletes.entries]),
        "reconnects": max(counts.reconnects, 0),
        "replies": counts.replies,
        "errors": dict(counts.errors),
        "cause": f"{health.outcome}: {health.describe()}" if health.cause else "",
        "ms": None if counts.took_ns < 0 else counts.took_ns / 1e6,
        "round_trip_ms": read_times(&counts.round_trips),
        "late": counts.late,
    }


@cython.final
cdef class Reporter:
    """Explains in rounds why the node of master `index` has not voted. It changes no vote."""

    def __cinit__(self, int index, Health health, NodeStats counts):
        self.index = index
        self.health = health
        self.counts = counts

    cdef int explain_unasked(self, Round round, Connection connection, int64_t now) except -1:
        """Record why a round's commands were not queued on the node's `connection`, if any."""
        cdef str outcome = self.health.outcome, reason = self.health.reason
        cdef str cause = self.health.cause or "the connection is not ready yet"
        if connection is not None and connection.state == READY:
            if connection.suspect:
                return self.explain_silence(round, SUSPECT, "silent although replies are due")
            if now >= connection.view.until_ns:
                outcome = UNRESOLVED
                cause, reason = connection.view.trouble or ("its address is being looked up", None)
            elif now >= self.health.retry_ns:
                outcome, cause, reason = CONNECTION_BUSY, "too many commands are in flight", None
        elif connection is not None and not self.health.failures:   # else report the last failure
            outcome, reason = STILL_CONNECTING, None
            by_wait = round.why and round.timer.wait_ns > 0 and round.ending != SILENT_QUORUM
            hint = self.timeout_hint(connection)
            if by_wait and connection.timeouts.patience_ns:
                hint = round.why
            cause = f"the connection is not ready yet: the {connection.stage()} is unfinished{hint}"
        return round.explain(self.index, outcome, self.health.locator.label + cause, reason)

    cdef int explain_silence(self, Round round, str outcome, str cause) except -1:
        """Record that the node has not replied in time. An outage is logged too."""
        cause = self.health.locator.label + cause + (round.why or "")
        if round.ending == SILENT_QUORUM:
            self.health.report(outcome, cause)
        return round.explain(self.index, outcome, cause)

    cdef str scheme_hint(self, Connection connection):
        """Return advice on redis:// or rediss://, unless the server has ever replied."""
        cdef bint in_tls = connection.options.tls is not None and connection.outcome == CLOSED
        causes = _CLOSED_BEFORE_TLS if in_tls and connection.scheme_hint() else ""
        return causes if self.counts.replies else causes + connection.scheme_hint()

    cdef str timeout_hint(self, Connection connection):
        """Return advice for a connection that was not ready in time."""
        cdef int64_t ms = connection.timeouts.connect_ns // 1_000_000
        if not connection.timeouts.has_connect_timeout:
            return self.scheme_hint(connection)
        if ms < PLAUSIBLE_CONNECT_MS:
            return f"; connect_timeout={ms} is in milliseconds, not seconds"
        return f"; connect_timeout is {ms} ms{self.scheme_hint(connection)}"
