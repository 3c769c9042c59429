"""Words the start and the end of a round for the log of steps."""


cdef str _start_text(Round round):
    has_ttl = round.row.sets_expiry and round.ttl_ms > 0
    return f"{round.subject()} begins" + (f", ttl {round.ttl_ms} ms" if has_ttl else "")


cdef str _end_text(Round round, Topology topology, int64_t now):
    cdef int64_t began_ns = round.began_ns() or now
    cdef list parts = [f"{round.summary()} after {(now - began_ns) / 1e6:.1f} ms"]
    if round.is_connecting:
        parts.append("not sent, because no quorum was connected")
    elif round.started_at > began_ns:
        parts.append(f"sent after {(round.started_at - began_ns) / 1e6:.1f} ms")
    for master, (outcome, cause, ms) in zip(topology.masters, round.outcomes()):
        took = "" if ms is None else f" in {ms:.1f} ms"
        parts.append(f"{master.address} {outcome or UNANSWERED}{took}{cause and f' ({cause})'}")
    return f"{round.subject()} ends: {'; '.join(parts)}"
