"""The dimensions of the sweep, which of their combinations exist, and in which order they run."""

import fnmatch
import itertools
import random
import re
from collections import Counter
from typing import NamedTuple

# Operations that hold a lock, with or without renewal, until every server has its key.
HOLDS = ("renewed", "unrenewed")
FIRST_CALLS = ("enter", "try_lock", "short_wait", "wait", *HOLDS)
# Operations in which the fault hits a background renewal. `loss` first deletes the lock's keys.
BACKGROUND = ("renewal", "short_renewal", "loss", "late_detach")
NATIVE_ONLY = ("short_extend", "detach", *BACKGROUND)
# Operations with a short wait or a short ttl.
SHORT = ("short_wait", "short_extend", "short_renewal", "loss")
ENDINGS = ("close", "exit", "os_exit")
OPERATIONS = (*FIRST_CALLS, "turns", "extend", *NATIVE_ONLY, "release", *ENDINGS)
CONNECTING = ("dns", "connect", "handshake", "login")
CONNECTED = ("handshake", "login", "sent", "reply")
MOMENTS = ("idle", *CONNECTING, "sent", "reply", "subscribed")
# How many seconds each fault lasts. Both `refuse` and `outage` reject new connections, and `outage`
# also resets the open ones. A `write_pause` is the pause with which a planned failover begins. The
# shorter one ends within a native client's second call, and the longer one outlasts all the time
# that a drop-in has for connecting. In a `hang`, the server behind a balancer stops for good, and
# the balancer then sends new connections to a healthy one.
FAULTS = {
    **dict.fromkeys(("none", "reset", "close", "silence", "interrupt"), 0),
    **{f"pause{seconds}": seconds for seconds in (0.1, 0.3, 1, 3)},
    **{f"write_pause{seconds}": seconds for seconds in (3, 6)},
    "refuse": 3,
    "outage": 0.5,
    "hang": 1,
}
BREAKS = ("reset", "close", "outage")
SILENCES = ("silence", "hang")
CUTS = (*BREAKS, *SILENCES)  # after these, each client needs a new connection
# The drop-in for redis-py's `Lock`, with a timeout and without one.
DROP_INS = ("dropin", "permanent")
CALLERS = ("threads", "asyncio", "gevent", *DROP_INS)
# The client's state before the fault. "warm": already connected. "fresh": a new process with
# frequent thread switches. "cold": a new process with slow imports, during which other threads run.
STATES = ("warm", "fresh", "cold")
# The round-trip time to each running server of a topology. Faults hit the first server.
ROUND_TRIPS_MS = {
    "one": (1,),
    "distant": (40,),
    "three_near": (1, 6, 30),
    "three_far": (60, 6, 1),
    "three_dead": (1, 6),
    "three_hung": (6, 1),
    "sentinel": (1,),
    "cluster": (1,),
}
SERVERS = tuple(ROUND_TRIPS_MS)
ALL_UP = ("three_near", "three_far")
ONE_DOWN = ("three_dead", "three_hung")
TRANSPORTS = ("tls", "tcp")
# For each background load: the callers, operations and topologies that it is combined with.
LOADS = {
    "alone": (CALLERS, OPERATIONS, SERVERS),
    # The client is idle for seconds before its next call.
    "seldom": (CALLERS, FIRST_CALLS, ("one",)),
    # The client also serves a second caller, and holds a second lock.
    "beside": (CALLERS, OPERATIONS[: -len(ENDINGS)], ("one", "three_far", "three_hung")),
    # The work under the lock blocks the event loop.
    "blocked": (("asyncio", "gevent"), ("renewal", "late_detach"), ("one", "distant")),
    # Three more clients want one name at the same instant.
    "rivals": (CALLERS[:3], ("enter",), ("one", *ONE_DOWN)),
    # 40 CPU-bound threads share the client.
    "busy": (("threads", *DROP_INS), ("enter", "renewal"), ("one",)),
    # 5,000 concurrent tasks share the client.
    "tasks": (("asyncio",), ("enter", "renewal"), ("one",)),
    # 300 more clients each take a lock once a second.
    "clients": (("threads", "asyncio"), ("enter",), ("one",)),
}
FRESH_LOADS = ("alone", "seldom", "beside")
HEAVY = ("busy", "tasks", "clients")


class Case(NamedTuple):
    operation: str
    caller: str
    state: str
    load: str
    servers: str
    transport: str
    faults: tuple[tuple[str, str], ...]  # (fault, moment) pairs, injected in this order

    def __str__(self):
        return "/".join([*self[:-1], "+".join("@".join(fault) for fault in self.faults)])

    @classmethod
    def parse(cls, name):
        *words, faults = name.split("/")
        return cls(*words, tuple(tuple(fault.split("@")) for fault in faults.split("+")))

    @property
    def waits(self):
        return self.operation in ("wait", "turns")

    @property
    def round_trip_s(self):
        return max(ROUND_TRIPS_MS[self.servers]) / 1000

    @property
    def reply_limit_s(self):
        """How long the client waits for a reply. The drop-in follows its client's timeout."""
        if self.caller not in DROP_INS:
            return 2
        return self.redis_options.get("socket_timeout", 5)

    @property
    def redis_options(self):
        """The options of redis-py's client that differ from its defaults."""
        # A pause of writes must not count against the limit for connecting. Retries would hide it.
        patient = {"socket_connect_timeout": 1, "socket_timeout": 15, "retry": None}
        return patient if self.pauses_writes else {}

    @property
    def reconnects(self):
        """Whether to disconnect the client first, because the fault must hit while it connects."""
        return self.state == "warm" and self.faults[0][1] in CONNECTING

    @property
    def loses_connection(self):
        return self.reconnects or any(fault in CUTS for fault, _ in self.faults)

    @property
    def pauses_writes(self):
        return any(fault.startswith("write_pause") for fault, _ in self.faults)

    def crowds(self, fault):
        """Return whether this fault coincides with, or causes, handshakes by many clients."""
        return self.load == "clients" and (self.reconnects or fault in CUTS)


def why_no_program(operation, caller, state, load, servers, transport):
    """Return why a combination is left out whatever its faults, or None."""
    callers, operations, topologies = LOADS[load]
    if caller not in callers or operation not in operations:
        return "the load is for other callers or operations"
    if state != "warm" and (operation not in FIRST_CALLS or load not in FRESH_LOADS):
        return "a fresh process has no lock or load yet"
    if state == "warm" and servers in ("sentinel", "cluster"):
        return "Sentinel and Cluster are for fresh processes"
    if caller in DROP_INS and (servers not in ("one", "distant") or operation in NATIVE_ONLY):
        return "the drop-in lacks it"
    if (caller, operation) == ("permanent", "extend"):
        return "a lock without a timeout cannot be extended"
    if operation in HOLDS and servers not in ALL_UP:
        return "the quorum needs every server that runs"
    if servers not in topologies or (load, transport) == ("clients", "tcp"):
        return "the load meets only some servers, to save time"
    return None


def why_not(case):
    """Return why a case's last fault is left out, or None."""
    operation, _, state, load, servers, transport, faults = case
    fault, moment = faults[-1]
    if state == "cold" and (load != "alone" or moment != "idle" or operation == "short_wait"):
        return "a cold process differs only in how its first call starts"
    is_first_login = (moment, load, servers) == ("login", "alone", "one") and len(faults) == 1
    if fault.startswith("write_pause") and not (is_first_login and operation in FIRST_CALLS):
        return "a pause of writes differs from other pauses only for a new connection"
    if (transport, moment) == ("tcp", "handshake"):
        return "only TLS has that handshake"
    if (transport, fault) == ("tcp", "hang"):
        return "without probes, a hang is the silence of a connection and of its spare"
    if (fault == "none" and moment != "idle") or (fault == "refuse" and moment in CONNECTED):
        return "the moment makes no difference"
    unconnected = moment == "dns" or (moment == "idle" and state != "warm")
    if unconnected and fault in ("reset", "close", "silence"):
        return "no connection is there to break"
    if moment == "subscribed" and not case.waits:
        return "only a waiter subscribes"
    if fault == "interrupt" and (moment == "idle" or operation in BACKGROUND):
        return "no call is there to interrupt"
    if load in HEAVY and moment not in ("idle", "handshake", "sent"):
        return "the load meets only some moments, to save time"
    return None


def singles():
    """Return all cases with one fault, and the number of omitted combinations for each reason."""
    faults = [(fault,) for fault in itertools.product(FAULTS, MOMENTS)]
    cases, left_out = [], Counter()
    for values in itertools.product(OPERATIONS, CALLERS, STATES, LOADS, SERVERS, TRANSPORTS):
        if reason := why_no_program(*values):
            left_out[reason] += len(faults)
            continue
        for fault in faults:
            if reason := why_not(case := Case(*values, fault)):
                left_out[reason] += 1
            else:
                cases.append(case)
    return cases, left_out


def pairs(cases, seed):
    """Add a random second fault to each case, which hits during the recovery from the first."""
    draw = random.Random(seed)
    later = list(itertools.product([fault for fault in FAULTS if fault != "none"], MOMENTS[1:]))
    for case in cases:
        first = case.faults[0][0]
        if first == "none":
            continue
        breaks = first in CUTS or case.state != "warm"
        for second in draw.sample(later, len(later)):
            pair = case._replace(faults=(*case.faults, second))
            if (breaks or second[1] not in CONNECTING) and not why_not(pair):
                yield pair
                break


def named(cases, patterns):
    """Return the cases that match a glob pattern, plus any two-fault cases named exactly."""
    matches = re.compile("|".join(map(fnmatch.translate, patterns))).match
    chosen = [case for case in cases if matches(str(case))]
    chosen += [Case.parse(name) for name in patterns if re.fullmatch(r"[^*]+\+[^*]+", name)]
    return list(dict.fromkeys(chosen))


def spread(cases, seed):
    """Yield all cases, ordered so that even a short run covers many pairs of parameter values."""
    left = random.Random(seed).sample(cases, len(cases))
    seen = Counter()

    def features(case):
        return list(itertools.combinations([*case[:-1], *itertools.chain(*case.faults)], 2))

    while left:
        candidates = range(max(0, len(left) - 40), len(left))
        case = left.pop(min(candidates, key=lambda i: sum(seen[f] for f in features(left[i]))))
        seen.update(features(case))
        yield case
