"""When a new round waits for connections before it sends anything (rule 6).

It waits for a quorum to connect, then briefly for the remaining minority, or for the lookup of a
Sentinel set whose view has ended.
"""

# How long rounds that have a quorum wait for a master that is still connecting. Without this wait,
# a short program would end before a repair gives that master the key.
cdef int64_t MINORITY_WAIT_NS = 50_000_000
# How long a round that has a quorum without a Sentinel set waits for its lookup.
cdef int64_t VIEW_WAIT_NS = 250_000_000


cdef inline int64_t _span_ns(Timer* timer, Timeouts timeouts) noexcept:
    """How long a round may wait for connections."""
    return min(patience_of(timer, timeouts.connect_ns), timer.wait_ns)


@cython.final
cdef class ConnectWaits:
    """Decides whether a new round waits. All rounds of a client share the waits beyond a quorum."""

    def __cinit__(self, Topology topology, Timeouts timeouts):
        self.topology = topology
        self.timeouts = timeouts

    cdef bint delay(self, Round round, int64_t now) except -1:
        """Is it too early for a round's commands, because connections are still being made?

        Without a quorum nothing is sent: two new services would each lock the first server that
        they reach, and block each other. With one, rounds still wait briefly for the others,
        because a lock on a bare quorum goes to a second client after one restart. A master whose
        last connection failed is not waited for.
        """
        cdef int i, readiness
        cdef uint32_t unready = 0, ready, soon = 0
        cdef int64_t view_ns = 0
        for i in range(self.topology.n):
            readiness = (<Master> self.topology.master_at[i]).readiness(round, now)
            if readiness != AVAILABLE:
                unready |= <uint32_t> 1 << i
                if readiness == SOON and not round.failed_mask >> i & 1:
                    soon |= <uint32_t> 1 << i
                    view_ns = max(view_ns, (<Master> self.topology.master_at[i]).view_ns())
        # A Cluster that is ready for this key may still be connecting for another one.
        self.waited_for &= unready | self.topology.sharded
        if not unready or round.ended:
            return False
        ready = ((<uint64_t> 1 << self.topology.n) - 1) & ~unready
        if not is_quorum(ready, self.topology.n):
            self.waited_for &= ~self.topology.sharded     # the client is reconnecting
            return is_quorum(ready | soon, self.topology.n)
        if view_ns:
            return self._awaits_view(round, view_ns, now)
        return soon & round.asked and self._awaits_minority(round, soon, now)

    cdef bint _awaits_minority(self, Round round, uint32_t connecting, int64_t now) noexcept:
        """Should a round that has a connected quorum wait for these masters too?

        A connecting master delays rounds only once: for `MINORITY_WAIT_NS`, or as long as the
        quorum took to connect. The wait ends for all rounds when one has used half of its time.
        """
        cdef int64_t began_ns = round.started_at if round.is_connecting else now
        cdef int64_t span_ns = _span_ns(&round.timer, self.timeouts)
        cdef int64_t ends_ns = min(round.timer.give_up_at, round.timer.lock_expires_at)
        cdef int64_t least_ns
        span_ns = min(max(span_ns, self.timeouts.slow_ns), ends_ns - began_ns)
        if connecting & ~self.waited_for:
            self.waited_for |= connecting
            least_ns = min(MINORITY_WAIT_NS, self.timeouts.slow_ns)
            self.minority_until_ns = now + max(now - began_ns, least_ns)
        self.minority_until_ns = min(self.minority_until_ns, began_ns + span_ns // 2)
        if round.is_connecting and now >= round.timer.next_check_at:
            return False
        return now < self.minority_until_ns

    cdef bint _awaits_view(self, Round round, int64_t ended_ns, int64_t now) noexcept:
        """Should a round wait for the lookup of a Sentinel set whose view ended at `ended_ns`?

        A rarely used client's view expires before each call, so without this wait the set would
        never vote. Each expiry delays rounds once, and only those with enough time. Unlike the wait
        for a connection, this one recurs, so a short round must not end it for the others.
        """
        cdef int64_t limit_ns = round.timer.next_check_at
        cdef int64_t wait_ns = min(VIEW_WAIT_NS, self.timeouts.connect_ns // 4)
        if self.view_until_ns <= ended_ns:
            self.view_until_ns = now + wait_ns
        if not round.is_connecting:
            limit_ns = now + _span_ns(&round.timer, self.timeouts)
        return now < self.view_until_ns < min(limit_ns, round.timer.give_up_at) - wait_ns

    cdef void skip(self, int master) noexcept:
        """Let no round that has a quorum wait for this master, until it has been ready again."""
        self.waited_for |= <uint32_t> 1 << master

    cdef int64_t next_ns(self, int64_t after_ns) noexcept:
        """Return when the first wait ends that lasts beyond `after_ns`."""
        return min(
            self.minority_until_ns if self.minority_until_ns > after_ns else NEVER,
            self.view_until_ns if self.view_until_ns > after_ns else NEVER,
        )

    cdef int charge(self, Round round, uint32_t responsive, int64_t now) except -1:
        """Subtract a round's wait for connections from its patience.

        If a quorum is now connected and responsive, at least `Timeouts.step_ns` is left.
        """
        cdef Master master
        for master in self.topology.masters:
            if master.readiness(round, now) != AVAILABLE:
                responsive &= ~(<uint32_t> 1 << master.index)
        kept_ns = self.timeouts.step_ns if is_quorum(responsive, self.topology.n) else 1
        spent_ns = now - round.timer.restarted_at
        spend_patience(&round.timer, self.timeouts.patience_ns, spent_ns, kept_ns)
        return 0
