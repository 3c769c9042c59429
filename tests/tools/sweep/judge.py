"""Check one run of a case (a trial) against the documented limits. Durations are in seconds."""

import itertools
import re
import statistics
from collections import defaultdict

from cases import (
    ALL_UP,
    BREAKS,
    CONNECTING,
    CUTS,
    DROP_INS,
    ENDINGS,
    FAULTS,
    HEAVY,
    HOLDS,
    NATIVE_ONLY,
    ONE_DOWN,
    SHORT,
    SILENCES,
)

# These violations fail a case at once. Others may be due to a busy machine, and must be reproduced.
CERTAIN = ("two-holders", "hang", "crash")

CLOSE_LIMIT = 5
EXIT_LIMIT = 1
# A call must succeed if this much of its time limit remains after the faults.
ROOM = 0.7
# How long the client may take to replace a connection that silently drops all data.
SILENCE = 1.2
LONGEST_BACKOFF = 0.5
# An uncontended lock's key must reach every healthy server within this time after the grant.
REPAIR = 1
# The same for a silently dropped connection of an idle client, which takes one step towards a new
# one at each renewal (see docs/operations/several-servers.md).
IDLE_REPAIR = 7
# How far a call may overrun its time limit under each heavy load. "busy" has 40 CPU-bound threads,
# so a caller waits long for the GIL.
SLACK = {"tasks": 1.5, "clients": 1, "busy": 30}
LIGHT_SLACK = 0.6


def verdicts(trial):
    """Map each kind of rule violation in the trial to a description of its first occurrence."""
    if trial.hung:
        return {"hang": f"the program did not end\n{trial.errors[:4000]}"}
    if trial.status or trial.errors or trial.reported_at is None:
        return {"crash": f"exit status {trial.status}\n{trial.errors[:4000]}"}
    for call in trial.calls:
        if call.get("unexpected"):
            return {"crash": f"{call['role']}'s {call['what']} raised {call['outcome']}"}
    if trial.armed_at is None:
        return {"failed": f"before any fault: {[call['outcome'] for call in trial.calls]}"}
    found = {}
    for judge in (
        holders,
        outcomes,
        losses,
        durations,
        replacements,
        repairs,
        keys,
        rate,
        connections,
        handshakes,
    ):
        for kind, text in judge(trial):
            found.setdefault(kind, text)
    return found


def is_struck(trial):
    """Return whether every fault was injected and took effect.

    A refusal must have rejected a connection, and a signal must have interrupted a call.
    """
    faults = [strike.fault for strike in trial.path.strikes]
    interrupted = sum(call["outcome"] == "interrupted" for call in trial.calls)
    return (
        len(faults) == len(trial.case.faults)
        and interrupted >= faults.count("interrupt")
        and ("refuse" not in faults or bool(trial.path.refused))
    )


def failures(trial):
    """Describe each caller's first failed call, and any leftover or missing keys.

    Unlike `verdicts`, this includes the failures that the injected faults make acceptable.
    """
    found = {}
    for call in trial.calls:
        if not is_good(trial.case, call):
            found.setdefault(call["role"], describe(trial, call))
    if left := set().union(*trial.left.values()):
        found["key-left"] = f"{len(left)} left on the server, such as {min(left)}"
    if trial.missing:
        found["key-missing"] = f"on servers {sorted(trial.missing)}"
    return found


def is_good(case, call):
    if (case.operation, call["role"], call["what"]) == ("loss", "subject", "hold"):
        return call["outcome"].startswith("LockLost")
    if (call["role"], call["outcome"]) == ("rival", "taken"):
        return True
    return call["outcome"] in ("ok", "interrupted")


def needs_reference(case, kind):
    """Return whether this violation counts only if redis-py's `Lock` avoids it.

    That applies where the documentation makes no promise.
    """
    if case.caller in DROP_INS and kind in ("failed", "late"):
        # The drop-in imitates redis-py's timeouts and retries, so it promises no more than that.
        return True
    if (case.caller, kind) == ("permanent", "key-left"):
        return True
    beyond = len(case.faults) > 1 or case.load in ("busy", "clients") or case.operation == "os_exit"
    comparable = case.operation == "renewal" or case.operation not in (*NATIVE_ONLY, *HOLDS)
    return beyond and comparable and kind in ("failed", "key-left", "rate")


def limit_of(case, call):
    if call["what"] == "hold":
        return call["ttl"] / 1000 * 2 / 3
    if call["what"] == "close":
        return CLOSE_LIMIT
    if case.caller in DROP_INS:
        return case.reply_limit_s + (call["wait"] or 0) / 1000
    if call["what"] == "extend":
        return min(case.reply_limit_s, call["ttl"] / 1000 / 3)
    return call["wait"] / 1000 if call["wait"] else case.reply_limit_s


def outlasted(trial, start, end, limit, patient):
    """Did the faults between `start` and `end` exceed what a call with this limit must survive?

    A refused connection fails a call at once, unless the call keeps retrying (`patient`). A third
    broken connection fails any call.
    """
    strikes = [strike for strike in trial.path.strikes if strike.start <= end]
    current = [strike for strike in strikes if strike.end >= start - 0.05]
    refused = any(start - 0.05 <= at <= end for at in trial.path.refused)
    refused = refused or any(strike.fault == "outage" for strike in current)
    breaks = sum(strike.fault in BREAKS for strike in current) + trial.case.reconnects
    if breaks > 2 or (refused and not patient):
        return True
    taken = sum(strike.end - max(strike.start, start) for strike in current)
    taken += SILENCE * sum(strike.fault in SILENCES for strike in strikes)
    taken += LONGEST_BACKOFF * refused
    return taken > max(0, limit - ROOM)


def must_survive(case):
    """Return whether every call must succeed despite the faults, however short its time limit."""
    # Faults hit one of three servers, so a quorum remains. But competing waiters may each win one
    # of the two healthy servers, and then need the third.
    if case.servers in ALL_UP:
        return not case.waits
    if (case.operation, case.transport) == ("short_wait", "tcp"):
        # Without TLS, an acquire replaces a silent connection only after 400 to 600 ms, which is
        # too late for this 500 ms wait (see docs/operations/troubleshooting.md).
        return False
    is_simple = (case.state, case.load, case.servers) == ("warm", "alone", "one")
    return is_simple and case.faults == (("silence", "idle"),)


def repair_limit(trial, server, granted_at):
    """Return how long after the grant the lock's key must be on this server.

    The client tries to set a missing key each time that the lock's age has doubled. So it may take
    twice as long as the server took to recover.
    """
    healthy_at = granted_at
    strikes = trial.path.strikes if server == 0 else ()
    for strike in strikes:
        if strike.fault != "none":
            recovery = SILENCE if strike.fault in SILENCES else LONGEST_BACKOFF
            healthy_at = max(healthy_at, strike.end + recovery)
    limit = 2 * (healthy_at - granted_at) + REPAIR
    only_renews = (trial.case.operation, trial.case.load) == ("renewed", "alone")
    if only_renews and any(strike.fault in SILENCES for strike in strikes):
        return max(limit, IDLE_REPAIR)
    return limit


def may_stay_partial(case):
    """Return whether the faulty server may lack the key (docs/operations/several-servers.md).

    If a SET is lost with its connection, the client sets the key again only when it extends the
    lock, so never for an unrenewed one. And after a silently dropped handshake, the server gets the
    key only about 20 s later.
    """
    if case.operation == "unrenewed" and any(fault in CUTS for fault, _ in case.faults):
        return True
    return any(fault in SILENCES and moment in CONNECTING for fault, moment in case.faults)


def describe(trial, call):
    start, took = call["start"] - (trial.armed_at or call["start"]), call["end"] - call["start"]
    wait = f"(wait={call['wait']})" if call["wait"] else ""
    return (
        f"{call['role']}'s {call['what']}{wait} at {start:.2f} s "
        f"took {took:.3f} s: {call['outcome'][:200]}"
    )


def holders(trial):
    until = defaultdict(float)
    for name, start, end, _ in sorted(trial.holds):
        if start < min(end, until[name]):
            yield (
                "two-holders",
                f"{name} was granted {until[name] - start:.3f} s before it was free",
            )
        until[name] = max(until[name], end)
    for name, at, deadline, expiry, extended_since in trial.probes:
        text = (
            f"{name}: remaining() is {deadline - at:.2f} s, the key has {max(0, expiry - at):.2f}"
        )
        # The key must not expire before the holder's deadline. `expiry` is 0 if the key was already
        # gone, which is wrong only if its PTTL was certainly read before that deadline.
        if deadline > expiry + 0.005 and (expiry or deadline > at + trial.probe_s):
            yield "two-holders", text
        is_short = extended_since and expiry - deadline > 1 + at - extended_since + trial.probe_s
        if is_short and not lost_a_renewal(trial, name):
            yield "remaining", text


def lost_a_renewal(trial, name):
    """Return whether a renewal was lost in transit, and so might still shorten the key's ttl.

    The server could still run that renewal after a longer extension. The client normally prevents
    this with CLIENT KILL on the old connection, which does not work behind a proxy. So
    `remaining()` rightly stays within the renewal's ttl (rule 7 in docs/safety.md).
    """
    key = re.escape(trial.path.key.replace(b"subject", name.encode()))
    renewal = re.compile(rb"%s\r\n\$40\r\n\w+\r\n\$\d\r\n(3000|10000)\r\n" % key)
    return any(renewal.search(data) for data in trial.path.lost())


def outcomes(trial):
    case, hurried = trial.case, []
    for call in trial.calls:
        limit = limit_of(case, call)
        patient = bool(call["wait"]) or call["what"] in ("hold", "release", "close")
        if not must_survive(case) and outlasted(trial, call["start"], call["end"], limit, patient):
            continue
        good = is_good(case, call)
        # An "other" client only competes with the one under test. Its calls may fail, because a
        # fault can leave the tested client's key on the server.
        if call["role"] == "other":
            continue
        if call["role"] == "rival" and call["wait"]:
            hurried.append(None if good else call)
            continue
        if call["wait"] == 500 and (case.state != "warm" or case.servers == "distant"):
            continue  # connecting alone may take the whole 500 ms
        if call["role"] == "task":  # one of 5,000 concurrent calls may time out behind the others
            good = good or call["end"] - call["start"] >= 0.9 * limit
        if not good:
            yield "lost" if call["what"] == "hold" else "failed", describe(trial, call)
    # `hurried` has the rivals' calls that wait only 30 ms. A stall of the machine can fail a few
    # of them, so tolerate three failures, or a fifth of the calls if that is more.
    if len(failed := [call for call in hurried if call]) > max(3, len(hurried) / 5):
        yield "failed", f"{len(failed)} of {len(hurried)} like this: {describe(trial, failed[0])}"


def losses(trial):
    if trial.uncancelled:
        yield "not-cancelled", "the block of a lost lock ran on"
    for call in trial.calls if trial.case.operation == "loss" else ():
        if call["role"] == "subject" and call["what"] != "lock" and call["outcome"] == "ok":
            yield "not-reported", "the block of a lost lock raised no LockLost"


def repairs(trial):
    for server, age in trial.missing.items():
        if server != 0 or not may_stay_partial(trial.case):
            yield (
                "key-missing",
                f"healthy server {server} lacks the key {age:.1f} s after the grant",
            )


def durations(trial):
    slack = SLACK.get(trial.case.load, LIGHT_SLACK) + trial.stall_s
    for call in trial.calls:
        if call["what"] == "hold" or call["role"] == "other":
            continue
        limit = limit_of(trial.case, call)
        if call["what"] == "extend" and (trial.case.reconnects or trial.case.state != "warm"):
            # `extend` normally gives up after a third of the ttl. If it must connect first, it may
            # take the whole reply timeout.
            limit = max(limit, trial.case.reply_limit_s)
        if call["wait"]:
            limit += 0.5  # an attempt begun just before `wait` ends still gets time for its replies
        # Two kinds of call may end up to 1 s after the fault does. A drop-in may sleep that long
        # before it retries. And when many clients connect at once, a call keeps waiting for 1 s
        # after the latest step of its handshake (`strike.end` includes those slow handshakes).
        for strike in trial.path.strikes:
            if trial.case.caller in DROP_INS or trial.case.crowds(strike.fault):
                limit = max(limit, strike.end + 1 - call["start"])
        if call["end"] - call["start"] > limit + slack:
            yield "late", describe(trial, call)
    if (took := trial.ended_at - trial.reported_at) > EXIT_LIMIT + 1 + slack:
        yield "late", f"the process took {took:.2f} s to exit"


def replacements(trial):
    """Check that a call with a long wait reaches the server that has replaced a hung one soon."""
    case = trial.case
    if case.operation != "wait" or case.load != "alone" or len(case.faults) > 1:
        return
    for strike in trial.path.strikes:
        if strike.fault == "hang" and case.faults[0][1] in CONNECTING:
            limit = strike.end + SILENCE + ROOM + LIGHT_SLACK + trial.stall_s
            for call in trial.calls:
                if call["role"] == "subject" and call["wait"] and call["end"] > limit:
                    yield "late", describe(trial, call)


def ending_limit(case):
    """Return how long the end of a client or process must wait for an unconfirmed release."""
    if case.operation == "os_exit":
        return 0
    closes = case.operation == "close" or case.caller == "asyncio"
    # A server that is down never got the key. With the healthy one, it makes a majority without the
    # key, so `close` waits only briefly for the third (docs/operations/several-servers.md).
    if closes and case.caller not in DROP_INS and case.servers not in ONE_DOWN:
        return case.reply_limit_s
    return ROOM + 0.4


def keys(trial):
    case, left = trial.case, set().union(*trial.left.values())
    if case.operation in ("detach", "late_detach") and any(
        call["what"] == "detach" and call["outcome"] == "interrupted" for call in trial.calls
    ):
        left.discard("subject")  # an interrupted `detach` may have succeeded, which keeps the key
    if case.operation in ENDINGS and case.servers in ALL_UP and trial.unclean_servers == 1:
        return  # one server may keep the key, because release and `close` wait only for a quorum
    # Closing and exiting need not wait for an unreachable server. But a key without a ttl would
    # stay for ever, so its only excuse is that redis-py leaves one too.
    if case.operation in ENDINGS and case.caller != "permanent":
        limit = ending_limit(case)
        interrupted = any(call["outcome"] == "interrupted" for call in trial.calls)
        if interrupted or outlasted(trial, trial.armed_at, trial.ended_at, limit, patient=True):
            return
    if left:
        yield "key-left", f"{len(left)} left on the server, such as {min(left)}"


def rate(trial):
    # The longest acceptable idle time between holders. It allows for redis-py's 0.1 s polls.
    slowest = 0.25 + 3 * trial.case.round_trip_s
    turns = sorted(hold for hold in trial.holds if hold[0] == "subject")
    gaps = [this[1] - last[2] for last, this in itertools.pairwise(turns) if this[3] == "subject"]
    if len(gaps) >= 4 and (gap := statistics.median(gaps)) > slowest:
        yield "turns", f"a free lock reaches its waiter after {gap:.2f} s, at the median"
    if trial.case.load in ("beside", "clients") and trial.case.state == "warm":
        ends = [c["end"] for c in trial.calls if (c["role"], c["what"]) == ("load", "release")]
        back = max((strike.end for strike in trial.path.strikes), default=trial.armed_at) + 2
        before = sum(trial.armed_at - 1 <= end < trial.armed_at for end in ends)
        after = sum(back <= end < back + 1 for end in ends)
        if after < before / 3 and trial.path.strikes:
            yield "rate", f"{before} locks a second before the fault, and {after} 2 s after it"


def connections(trial):
    case, strikes = trial.case, trial.path.strikes
    clients = 1 + {"rivals": 3, "clients": 300}.get(case.load, 0)
    opened = sum(at >= trial.armed_at for at in trial.path.opened)
    # With a short wait or ttl, the client has no time to tell a pause from a dropped connection, so
    # any pause may make it open a new one.
    patience = 0 if case.operation in SHORT else 0.3
    brief = sum(FAULTS[strike.fault] for strike in strikes) <= patience
    harmless = brief and all(strike.fault.startswith(("none", "pause")) for strike in strikes)
    harmless = harmless and not any(case.crowds(strike.fault) for strike in strikes)
    if harmless and case.servers not in ("sentinel", "cluster") and case.load != "busy":
        subscribes = case.waits or case.load == "rivals"
        allowed = (case.reconnects or case.state != "warm") + subscribes + (case.load == "seldom")
    else:
        allowed = 4 + sum(
            4 + 20 * FAULTS[strike.fault] ** 0.5 * (strike.fault in ("refuse", "outage"))
            for strike in strikes
        )
        # While a waiter's pub/sub connection is silent, the client opens TLS connections to test
        # whether the server is alive. Allow one for each second of the faults.
        if case.waits and case.transport == "tls":
            allowed += sum(FAULTS[strike.fault] for strike in strikes)
        allowed *= 3 if case.servers in ("sentinel", "cluster") or case.load in HEAVY else 1
    # Allow one more for each call that starts while the server refuses connections: as in redis-py,
    # every call tries to connect, since the server may be back.
    allowed = allowed * clients + sum(
        strike.fault in ("refuse", "outage") and strike.start <= call["start"] <= strike.end
        for strike in strikes
        for call in trial.calls
    )
    if opened > allowed:
        yield "connections", f"{opened} were opened, where {allowed:.0f} are enough"


def handshakes(trial):
    """Check that each client makes only one TLS handshake per lost connection.

    This applies to the "clients" load, which has 301 clients. A tenth of them may make one more.
    """
    cuts = trial.case.reconnects + sum(strike.fault in CUTS for strike in trial.path.strikes)
    signed = sum(at >= trial.armed_at for at in trial.path.signed)
    if trial.case.load == "clients" and signed > 301 * (cuts + 0.1):
        yield "handshakes", f"{signed} were computed, for {cuts} lost connections of each client"
