"""Replies that are overdue: how long a round still waits for them, and what it reports after that.

A slow master is not treated as down (rule 4). A round ends without its slow masters if it still has
a result, as after a split vote. If it needs them for a quorum, it waits for `Timeouts.patience_ns`.
A master that was silent before the round began counts as slow at once; see `Round.note_silent`.
timer.pxd has the timeline of a round.
"""

# How long a closing client waits for a healthy master to which it is reconnecting, as after an idle
# timeout. This covers a TLS handshake with another region.
cdef int64_t RECONNECT_NS = 400_000_000
# How long a release waits for a quorum that has fallen silent. This covers a lost packet, and a
# container's CPU limit. A longer wait would make finished work miss its caller's deadline.
cdef int64_t RELEASE_NS = 250_000_000


cdef inline bint _awaits(Round round, int i) noexcept:
    """Is this master's vote still to come?"""
    if not _may_vote(round, i):
        return False
    return round.unready_mask >> i & 1 or round.parts[i].in_flight or _has_more(round, i)


cdef inline bint _extends(Round round) noexcept:
    """Does the round extend a held lock?"""
    return round.row.sets_expiry and not round.creates


cdef inline bint _is_delete(Round round) noexcept:
    """Is the round a delete, or a message that follows one? These stay pending after a timeout."""
    return round.must_arrive


cdef inline bint _is_fixed(Timeouts timeouts) noexcept:
    """Has the user set `master_timeout`, so that no round waits for a slow master?"""
    return timeouts.patience_ns == 0


cdef inline bint _is_patient(Round round) noexcept:
    """Must the round wait for slow masters? Not if a retry could use one whose connection broke."""
    return round.lacks_quorum() and not (round.may_retry and round.failed_mask)


cdef int64_t _ttl_share_ns(Round round, Timeouts timeouts) noexcept:
    """Return the longest wait for a quorum that leaves the lock most of its validity."""
    if round.row.sets_expiry and not round.row.advisory and not timeouts.per_round:
        return round.ttl_ms * 1_000_000 // ROUND_SHARE
    return timeouts.patience_ns


cdef int64_t _patience_ns(Round round, Timeouts timeouts) noexcept:
    """How long a round may wait for a quorum, whatever its caller's `wait`."""
    if round.is_connecting:
        return patience_of(&round.timer, timeouts.connect_ns)
    return min(patience_of(&round.timer, timeouts.patience_ns), _ttl_share_ns(round, timeouts))


cdef inline int64_t _wait_ends_ns(Round round, Timeouts timeouts) noexcept:
    """Return when the caller's `wait` ends the round.

    With `Timeouts.per_round`, that never happens to a delete, or for a positive wait.
    """
    if timeouts.per_round and (_is_delete(round) or round.timer.wait_ns > 0):
        return FOREVER
    return round.began_ns() + min(round.timer.wait_ns, FOREVER)


cdef int64_t _give_up_ns(Round round, list nodes, Timeouts timeouts) except -1:
    """Return when a round times out unless more replies arrive. For adaptive timeouts only.

    Each of these limits overrides those before it:

    1. A round that needs its slow masters has its patience, or more while a handshake advances.
    2. The caller's `wait` ends that patience.
    3. Every round waits until the masters that it awaits count as slow.
    4. No round lasts beyond its `give_up_at`, such as the deadline of a lock that it renews.
    """
    cdef Node node
    cdef Connection connection
    cdef int64_t slow_ns = timeouts.slow_ns, patience_ns = _patience_ns(round, timeouts)
    cdef int64_t patience_ends_ns = round.timer.restarted_at + patience_ns
    cdef int64_t step_ns = min(patience_ns, timeouts.step_ns)
    for node in nodes:
        connection = node.connection
        if connection is None or not _awaits(round, node.index):
            continue
        if connection.state == READY and not round.is_connecting:
            slow_ns = max(slow_ns, connection.latency.slow_ns)
        elif connection.state == HANDSHAKE and timeouts.per_step and (
            connection.tls_opened or not node.health.failures       # even a hung server accepts TCP
        ):
            silence_ns = max(step_ns, connection.latency.slow_ns)
            patience_ends_ns = max(patience_ends_ns, connection.pipeline.quiet_ns + silence_ns)
    cdef int64_t until = round.timer.restarted_at + slow_ns
    if _is_patient(round):
        until = max(until, min(patience_ends_ns, _wait_ends_ns(round, timeouts)))
    return min(until, round.timer.give_up_at)


cdef int64_t _release_ends_ns(Round round, list masters) except -1:
    """Return until when a release without a quorum waits; 0 if no connection owes it a reply.

    The time counts from when the last server fell silent, so releases in an outage share one wait.
    """
    cdef Master master
    cdef Node node
    cdef int64_t until = 0
    key = round.key_of(max(round.verdicts().find(rules.UNDECIDED), 0))
    for master in masters:
        node = master.owner_of(key) if _awaits(round, master.index) else None
        if node is not None and is_ready(node) and replies_due(node.connection):
            until = max(until, node.connection.pipeline.quiet_ns + RELEASE_NS)
    return min(until, round.timer.restarted_at + RELEASE_NS)


cdef int _need_spares(Round round, list nodes, int64_t until_ns) except -1:
    """Request spares for the silent connections that a round awaits, by half of its time limit."""
    cdef Node node
    cdef int64_t span_ns = until_ns - round.timer.restarted_at
    cdef bint extends = _extends(round)
    if extends:     # a drop-in's round may outlast its lock
        span_ns = min(span_ns, round.ttl_ms * 1_000_000 // 2)
    for node in nodes:
        if is_suspect(node) and _awaits(round, node.index):
            by_ns = round.timer.restarted_at + span_ns // 2
            node.spare_timer.hasten(node.connection, by_ns, extends)
    return 0


cdef str _why(Round round, Timeouts timeouts, int64_t now):
    """Return the suffix of a timeout's message: which limit ended the round, and the remedy."""
    if now >= round.timer.give_up_at:
        return ""
    if _is_fixed(timeouts):
        return f": it took longer than master_timeout ({timeouts.slow_ns // 1_000_000} ms)"
    earlier_ns = timeouts.patience_ns - patience_of(&round.timer, timeouts.patience_ns)
    waited_ns = earlier_ns + now - round.timer.restarted_at
    waited = f": waited {waited_ns // 1_000_000} ms"
    if round.ending != SILENT_QUORUM:
        if _is_delete(round) or not _is_patient(round):
            return waited
        return f"{waited} in the last attempt, and the call's wait is over"
    if waited_ns < timeouts.patience_ns and not round.is_connecting:
        return f"{waited}; a lock with a longer ttl waits longer"
    return f"{waited}; check the server and the network, or set a longer master_timeout"


cdef int64_t _silent_since_ns(Round round, list masters) except -1:
    """When the masters that a round awaits fell silent, which may be before it began."""
    cdef Master master
    cdef Connection connection
    cdef int64_t since_ns = round.timer.restarted_at
    for master in masters:
        connection = master.only_connection()
        if _awaits(round, master.index) and connection is not None and connection.suspect:
            since_ns = min(since_ns, connection.pipeline.quiet_ns)
    return since_ns


cdef Ending _ending(Round round, list masters, Timeouts timeouts, int64_t now) except *:
    """Classify a round's timeout by the limit that has ended it.

    SILENT_QUORUM: its whole patience. CUT_SHORT: the caller's `wait`, after only a brief silence.
    TIMED_OUT: any other.
    """
    cdef int64_t patience_ends_ns = round.timer.restarted_at + _patience_ns(round, timeouts)
    if _is_fixed(timeouts) or not _is_patient(round):
        return TIMED_OUT
    if round.timer.lock_expires_at != NEVER:      # a drop-in's patience may outlast its lock
        patience_ends_ns = min(
            patience_ends_ns, round.timer.restarted_at + round.ttl_ms * 1_000_000 // ROUND_SHARE
        )
    cdef bint wait_ends_first = _wait_ends_ns(round, timeouts) < patience_ends_ns
    if not wait_ends_first:
        return SILENT_QUORUM if round.timer.give_up_at >= patience_ends_ns else TIMED_OUT
    cdef bint is_brief_silence = now - _silent_since_ns(round, masters) < timeouts.patience_ns // 4
    return CUT_SHORT if is_brief_silence else TIMED_OUT


cdef int _time_out(Round round, list masters, Timeouts timeouts, int64_t now) except -1:
    """End a round whose time is up, with a cause for each master that has not replied."""
    cdef Master master
    cdef int readiness
    round.ending = _ending(round, masters, timeouts, now)
    round.why = _why(round, timeouts, now)
    for master in masters:
        if not _awaits(round, master.index):
            continue
        readiness = master.readiness(round, now)
        round.may_retry |= _is_delete(round) and readiness == SOON
        if round.is_connecting and readiness == AVAILABLE:
            continue
        if master.explain_timeout(round, now):
            round.overdue |= <uint32_t> 1 << master.index
    round.unready_mask = 0
    round.give_up(round.ending)
    return 0


cdef int _expire_all(Engine engine, int64_t now) except -1:
    """End the rounds whose time is up, and schedule the next check of those that wait on."""
    cdef Round round
    cdef int64_t until, step_ends_at
    cdef bint is_brief_delete
    while engine.open.after.due_ns <= now:
        round = <Round> engine.open.after.round
        if round.ended:
            unlink(&round.link)     # `Round.give_up` has already ended the round
            continue
        if round.timer.next_check_at <= now and not _is_fixed(engine.timeouts):
            # Wait in steps: after one more reply, the round may not need the slow masters.
            until = _give_up_ns(round, engine.topology.nodes, engine.timeouts)
            if _is_patient(round):
                if until > now:
                    _need_spares(round, engine.topology.nodes, until)
                # Added afterwards, or a brief stall would make every client open a spare.
                is_brief_delete = _is_delete(round) and round.timer.wait_ns == 0
                if is_brief_delete and not engine.timeouts.per_round:
                    until = max(until, _release_ends_ns(round, engine.topology.masters))
            step_ends_at = min(until, now + engine.timeouts.slow_ns)
            round.timer.next_check_at = max(step_ends_at, round.timer.next_check_at)
        if round.timer.next_check_at > now:
            engine._list_open(round)
        else:
            _time_out(round, engine.topology.masters, engine.timeouts, now)
    return 0


cdef int _excuse_pause(
    Link* rounds, list nodes, Timeouts timeouts, int64_t since_ns, int64_t now
) except -1:
    """Extend the timeouts for connecting by the time this process was paused, from `since_ns`.

    Replies to commands in flight arrive meanwhile, but a connection makes no progress (rule 6).
    """
    cdef Link* at = rounds.after
    cdef Round round
    cdef Node node
    cdef Connection connection
    cdef int64_t paused_ns
    while at != rounds:
        round = <Round> at.round
        at = at.after
        paused_ns = now - max(since_ns, round.timer.restarted_at)
        if paused_ns > 0 and round.unready_mask:
            postpone_timer(&round.timer, paused_ns, _wait_ends_ns(round, timeouts))
    for node in nodes:
        for connection in (node.connection, node.spare):
            if connection is not None and connection.state in (CONNECTING, HANDSHAKE):
                connection.dial.limit_ns += now - since_ns
                connection.dial.address_limit_ns += now - since_ns
    return 0


cdef int64_t _drain_ns(list nodes, int n, Timeouts timeouts) except -1:
    """How long a client that closes waits for the next reply to its deletes.

    The full patience applies only while locks could stay held on a quorum. With `per_round`,
    failing masters are not awaited: a drop-in retries by itself, and is closed by a finalizer.
    """
    cdef Node node
    cdef uint32_t behind = 0, failing = 0
    cdef int64_t slow_ns = timeouts.slow_ns
    for node in nodes:
        if node.is_unsettled():
            behind |= <uint32_t> 1 << node.index
            if is_ready(node):
                slow_ns = max(slow_ns, node.connection.latency.slow_ns)
            elif node.counts.replies and not node.health.failures:
                slow_ns = max(slow_ns, min(timeouts.patience_ns, RECONNECT_NS))
            if node.health.failures and timeouts.per_round:
                failing |= <uint32_t> 1 << node.index
    everyone = (<int64_t> 1 << n) - 1
    if is_quorum(everyone & ~behind, n) or not is_quorum(everyone & ~failing, n):
        return slow_ns
    return max(slow_ns, timeouts.patience_ns)
