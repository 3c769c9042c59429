"""Generate a random sequence of calls and faults, and run it on two libraries in lockstep.

The two *sides*, an original and its drop-in, use the same servers with different lock names. Each
side has two processes, and each process has two lock objects and two threads or tasks.
"""

import os
import random
import signal
import time
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from compat.differential.libraries import NEVER_S
from compat.differential.workers import Process, call_locks
from support.dropins import PREFIX

STEPS = 25
# The drop-ins' `default_timeout` in a setup with `lease`: renewal and expiry happen within a step.
LEASE_S = 0.6
SHORT_S = 0.5  # a lock timeout that is short enough to expire during a sequence
CENTURY_MS = 100 * 365 * 86_400_000
OUTSIDE = {
    "delete": ("DEL",),
    "expire": ("PEXPIREAT", 1),
    "take over": ("SET", "rival", "EX", 500),
    "prolong": ("EXPIRE", 900),
    "shorten": ("EXPIRE", 40),
}
EVENTS = ("sleep", "sleep", "exit", "fork", "freeze", "kill connections", "flush scripts")
# These faults are injected during a call, or just before it.
FAULTS = ("pause", "outage", "empty restart", "refusal", "reset")
CUT_OFF = "restart in flight"  # servers restart before they reply; see `restarts.py`
DEAD = "dead until the call ends"  # servers then restart empty; see `holding.py`
_LOOK = "return {redis.call('get', KEYS[1]), redis.call('pttl', KEYS[1])}"


class Setup(NamedTuple):
    objects: list  # objects[process][lock object] is (timeout, variant)
    retries: int
    decode: bool
    tls: bool
    direct: bool
    lease: bool = False  # a lock without a timeout gets a renewed ttl


class Side(NamedTuple):
    module: Any
    urls: list
    name: str
    direct: bool


@dataclass
class Step:
    """One call or event, and its outcome. Pairs are ordered (original, drop-in)."""

    process: int
    which: int  # the index of the lock object in its process
    caller: int
    verb: str
    args: list
    fault: str | None
    servers: int  # the number of servers that the fault or event affects
    results: tuple = (None, None)
    before: list = field(default_factory=list, repr=False)
    after: list = field(default_factory=list)  # after[side][server] is the key's (owner, PTTL)
    keys_differ: str = ""  # how the two sides' keys differ: "owner", "ttl" or ""

    @property
    def who(self):
        return f"p{self.process}o{self.which}"

    @property
    def differs(self):
        return bool(self.keys_differ) or self.results[0] != self.results[1]


def draw_sequence(library, seed):
    """Return the random setup and steps for `seed`.

    One seed in four uses TLS. Another one in four makes the drop-in send through the redis-py
    client (its direct path). One in five has no faults, and one in three a `default_timeout`.
    """
    draw, rough = random.Random(f"{library.__name__} {seed}"), seed % 5 != 4
    # TLS runs get no short lock timeout: on a busy machine, the original's handshakes outlast it.
    tls = seed % 4 == 1
    timeouts = [*library.timeouts, NEVER_S, *[SHORT_S] * (rough and not tls)]
    objects = [[(draw.choice(timeouts), draw.random() < 0.5) for _ in "ab"] for _ in "ab"]
    setup = Setup(objects, draw.choice([0, 20]), draw.random() < 0.5, tls, seed % 4 == 2)
    setup = setup._replace(lease=seed % 3 == 2)
    callers, who, steps = draw.choice([1, 1, 2]), (0, 0), []
    for _ in range(STEPS):
        if draw.random() < 0.3:
            who = draw.randrange(2), draw.randrange(2)
        chance, fault, args = draw.random(), None, []
        if chance < 0.15:
            verb = draw.choice([*OUTSIDE, "delete"])
        elif chance < 0.21:
            verb = draw.choice(["drop object", "close client"])
        elif chance < 0.31 and rough:
            verb = draw.choice(EVENTS)
        else:
            verb, *args = draw.choice(library.calls)
            fault = draw.choice(FAULTS) if rough and draw.random() < 0.1 else None
        hit = draw.choice([1, library.servers, library.servers])
        steps.append(Step(*who, draw.randrange(callers), verb, args, fault, hit))
    return setup, steps


def endless_sequence(library, direct):
    """Return a setup and steps whose ttl, wait and retry count stand for "never"."""
    setup = Setup([[(NEVER_S, False)], [(SHORT_S, False)]], 0, False, False, direct)
    uses = [call for call in library.calls if call[0] in ("extend", "reacquire", "locked")]
    # Process 0 first waits for a lock of process 1 to expire, if the original notices an expiry.
    # Several servers expire it at different moments, so chance would decide which of them grant it.
    waits = library.servers == 1 and library.drop_in != "python_redis_lock"
    calls = [(1, "acquire")] * waits
    calls += [(0, *library.insist), (1, "acquire"), *((0, *call) for call in uses), (0, "release")]
    return setup, [Step(who, 0, 0, verb, args, None, 1) for who, verb, *args in calls]


class Play:
    """One run of a sequence. `admins` has a redis-py client for each of the `servers`."""

    def __init__(self, library, setup, sides, servers, admins):
        self.library, self.servers, self.admins = library, servers, admins
        self.lease = setup.lease
        self.has_closed = False  # a server has closed its connections since the last call
        self.keys = [PREFIX * each.direct + (library.prefix + each.name).encode() for each in sides]
        self.owners = [{None: None, b"rival": "rival", b"chosen": "chosen"} for _ in sides]
        self.processes = [
            [Process(call_locks, library, side, setup, i) for side in sides] for i in (0, 1)
        ]

    def close(self):
        for each in (*self.processes[0], *self.processes[1]):
            each.close()
        for admin in self.admins:
            admin.flushall()

    def take(self, step):
        """Take a step on both sides, and fill in its outcome."""
        step.before = self._look(step)
        near_ms = 1100 if step.fault or step.verb in EVENTS else 200
        # If a key is about to expire, wait until it has, so that both sides see the same state.
        if any(0 <= ms < near_ms for _, ms in step.before[0]):
            time.sleep(max(ms for row in step.before for _, ms in row if ms < 1100) / 1000 + 0.05)
            step.before = self._look(step)
        is_leased = self.lease and step.before[0][0][1] == -1
        if step.verb in OUTSIDE:
            command, *args = OUTSIDE[step.verb]
            for admin in self.admins[: step.servers]:
                for key in self.keys:
                    admin.execute_command(command, key, *args)
        elif step.verb in EVENTS:
            self._event(step, LEASE_S + 0.1 if is_leased else LEASE_S / 2 * (step.verb == "sleep"))
        else:
            self._call(step)
        # If the step has given the original's key its first ttl, wait for the drop-in's next
        # renewal, so that the comparison shows whether renewal overwrites that ttl.
        if is_leased and self._look(step)[0][0][1] > 0:
            time.sleep(LEASE_S / 2)
        # If the keys differ, look again after a pause: commands may still be on their way.
        for pause in (0, 0.03, 0.3, 0.4):
            time.sleep(pause)
            step.after = self._look(step)
            step.keys_differ = _compare(*step.after, self.lease)
            if not step.keys_differ:
                break

    def _look(self, step):
        rows = [[admin.eval(_LOOK, 1, key) for admin in self.admins] for key in self.keys]
        return [
            [(owners.setdefault(token, step.who), ms) for token, ms in row]
            for owners, row in zip(self.owners, rows, strict=True)
        ]

    def _event(self, step, seconds):
        pair = self.processes[step.process]
        for admin in self.admins[: step.servers]:
            if step.verb == "kill connections":
                admin.client_kill_filter(_type="normal")
                self.has_closed = True
            elif step.verb == "flush scripts":
                admin.script_flush()
        for i, each in enumerate(pair):
            if step.verb == "exit":
                each.close()
                pair[i] = Process(*each.args)
            elif step.verb == "fork" and not self.library.is_async:
                each.pipe.send((0, step.which, "fork"))
                each.pid = each.result()
            elif step.verb == "freeze":
                os.kill(each.pid, signal.SIGSTOP)
        time.sleep(seconds)
        for each in pair:
            os.kill(each.pid, signal.SIGCONT)

    def _call(self, step):
        pair, fault = self.processes[step.process], step.fault
        args = [step.args] * 2
        if step.verb == "inherit":
            args = [[self.admins[0].get(key) or b"none"] for key in self.keys]
        for i in range(step.servers):
            self._begin_fault(i, fault)
        if fault or self.has_closed:
            # Within 5 ms of its last call, a client does not look for closed connections. Chance
            # would then decide whether a minority gets the key, and whether a delete is sent twice.
            time.sleep(0.01)
        self.has_closed = False
        for each, more in zip(pair, args, strict=True):
            each.pipe.send((step.caller, step.which, step.verb, *more))
        time.sleep(0.15 if fault and fault != "reset" else 0)
        if fault == CUT_OFF:
            self._restart(step.servers)
        for i in range(step.servers):
            self._end_fault(i, fault)
        step.results = tuple(each.result() for each in pair)
        for i in range(step.servers * (fault == DEAD)):
            self.servers.restart(i, keep_data=False)
        if fault in ("outage", "empty restart", "refusal"):
            time.sleep(0.5)  # wait out the drop-in's longest reconnect backoff
        elif len(self.admins) > 1:
            time.sleep(0.004)  # calls return at a quorum, so let the other servers catch up
            # A server that had to reconnect gets its delete in the background, about 0.1 s later.
            # If the original has kept that key, the difference would show only in a later step.
            if step.verb == "release" and len({owner for owner, _ in self._look(step)[1]}) > 1:
                time.sleep(0.3)

    def _restart(self, count):
        for i in range(count):
            self.servers.kill(i)
        # Keep the servers down until redlock_fast's built-in retries have failed, so that the call
        # can succeed only through the `Retry` policy of the redis-py client.
        time.sleep(0.4)
        # Restart server 0 last. An original that contacts the servers in order waits for that one,
        # and then finds the others running.
        for i in reversed(range(count)):
            self.servers.restart(i, keep_data=True)

    def _begin_fault(self, i, fault):
        if fault == CUT_OFF:
            self.admins[i].save()
        if fault in ("pause", CUT_OFF):
            self.servers.pause(i)
        elif fault in ("outage", "empty restart", DEAD):
            self.admins[i].save()
            self.servers.kill(i)
        elif fault == "refusal":
            self.admins[i].config_set("min-replicas-to-write", 1)
        elif fault == "reset":
            self.admins[i].client_kill_filter(_type="normal")

    def _end_fault(self, i, fault):
        if fault == "pause":
            self.servers.resume(i)
        elif fault in ("outage", "empty restart"):
            self.servers.restart(i, keep_data=fault == "outage")
        elif fault == "refusal":
            self.admins[i].config_set("min-replicas-to-write", 0)


def _compare(theirs, ours, lease):
    """Return how the two sides' keys differ: "owner", "ttl", or "" if they match.

    With `lease`, the drop-in's key may have a ttl of up to `LEASE_S` where the original's has none.
    All ttls above a century match, because the drop-in clamps them.
    """
    if [owner for owner, _ in theirs] != [owner for owner, _ in ours]:
        return "owner"
    for (_, a), (_, b) in zip(theirs, ours, strict=True):
        apart_ms = abs(min(a, CENTURY_MS) - min(b, CENTURY_MS))
        if lease and a == -1:
            differs = b > LEASE_S * 1000
        else:
            differs = (a == -1) != (b == -1) or apart_ms > 2500
        if differs:
            return "ttl"
    return ""
