"""The ways in which a drop-in may differ from its original.

Each key of `PERMITTED` names a difference. Those that users need to know are also in
docs/guides/migrating/ or docs/reference/drop-ins.md.
"""

from compat.differential.libraries import Aioredlock

ERRORS = (
    "ConnectionError",
    "ResponseError",
    "MultipleRedlockException",
    "QuorumIsImpossible",
    "LockRuntimeError",
)
SUCCESS = ("True", "None")
# The calls that acquire a lock of aioredlock, or take it over if it has their identifier.
TAKING = ("acquire", "again", "together")
# What pottery and redlock-py report for another client's lock, and also if too few servers reply.
REFUSALS = ("False", "QuorumNotAchieved", "ExtendUnlockedLock")


def _is_held(row):
    owners = [owner for owner, _ in row if owner not in (None, "rival")]
    return any(2 * owners.count(each) > len(row) for each in owners)


class Case:
    """Facts about the last of `steps`, in which the drop-in and its original have differed."""

    def __init__(self, name, setup, steps):
        *self.history, self.step = steps
        step = self.step
        self.name, self.setup, self.verb, self.fault = name, setup, step.verb, step.fault
        self.theirs, self.ours = step.results
        self.fast = not setup.direct
        self.several = len(step.after[0]) > 1
        self.by_object = name.startswith(("pottery", "glasslion"))
        self.leased = self.fast and setup.lease and step.before[0][0][1] == -1
        self.failing = step.fault in ("outage", "empty restart", "refusal")
        # Whether the servers are still failing when the client has used up its retries.
        self.unreachable = step.fault == "refusal" or (self.failing and not setup.retries)
        self.minority = self.failing and self.several and step.servers == 1
        theirs, ours = ({i for i, (owner, _) in enumerate(row) if owner} for row in step.after)
        self.fewer_keys, self.more_keys = ours < theirs, ours > theirs
        self.acquires = [
            each
            for each in self.history
            if each.who == step.who and each.verb in ("acquire", "wait", "block")
        ]
        self.takers = [each.caller for each in self.acquires if each.results[1] in SUCCESS]
        self.is_stale = step.caller in self.takers and self.takers[-1] != step.caller
        owners = [owner for owner, _ in step.before[1]]
        self.held_before = 2 * (owners.count(step.who) + owners.count("chosen")) > len(owners)
        self.on_majority = all(_is_held(row) for row in step.after)
        # Whether the lock's timeout is short enough for it to expire during a fault.
        self.is_short = (setup.objects[step.process][step.which][0] or 1) < 1
        own = [each for each in self.history if each.who == step.who]
        ends = [
            each.verb
            for each in own
            if each.verb in (*TAKING, "release") and each.results[1] in SUCCESS
        ]
        self.released_before = ends[-1:] == ["release"]

    def follows(self, verb):
        return any(each.verb == verb and each.process == self.step.process for each in self.history)

    def has_used_all_extensions(self):
        """Whether the drop-in has extended its last lock three times, which is pottery's limit."""
        verbs = [
            each.verb
            for each in self.history
            if each.who == self.step.who
            and each.verb in ("acquire", "block", "extend")
            and each.results[1] in SUCCESS
        ]
        return verbs[-4:] == ["acquire", "extend", "extend", "extend"]

    def is_rightful_success(self):
        """Whether the drop-in succeeded, and its keys before and after the call justify that."""
        step = self.step
        before, after = ([owner for owner, _ in rows[1]] for rows in (step.before, step.after))
        if step.fault == "empty restart":
            before[: step.servers] = [None] * step.servers
        own = step.who
        change = {"acquire": (None, own), "block": (None, None)}.get(step.verb, (own, own))
        changes = list(zip(before, after, strict=True))
        return self.ours in SUCCESS and 2 * changes.count(change) > len(changes)

    def differing_owners(self):
        """Return the owners (original's, drop-in's) on each server on which they differ."""
        return [(a, b) for (a, _), (b, _) in zip(*self.step.after, strict=True) if a != b]

    def leaves_key_for_ever(self):
        """Whether only the drop-in has a key, which has no ttl, and which no caller holds."""
        (theirs, _), (_, ttl) = (row[0] for row in self.step.after)
        is_granted = self.verb in ("acquire", "wait") and self.ours == "True"
        # Another task holds the key, and has yet to release it.
        is_spared = self.name == "redis_py_asyncio" and self.is_stale and self.verb == "release"
        return theirs is None and ttl == -1 and not is_granted and not is_spared

    def repeats_failed_release(self):
        """Whether the object's last acquire or release was a release of its key, which raised."""
        verbs = "acquire", "wait", "block", "inherit", "release"
        calls = [each for each in self.history if each.who == self.step.who and each.verb in verbs]
        return any(
            each.verb == "release"
            and each.results[1] in ERRORS
            and (each.before[1][0][0] == "chosen" or each.before[1][0][1] == -1)
            for each in calls[-1:]
        )

    def since_own_acquire(self):
        """Return the object's steps after the caller's last successful acquire, if it had one."""
        own = [each for each in self.history if each.who == self.step.who]
        for i, each in reversed(list(enumerate(own))):
            if (each.caller, each.verb, each.results[1]) == (self.step.caller, "acquire", "True"):
                return own[i + 1 :]
        return []

    def has_closed_and_lost_a_connection(self):
        """Whether, since the object's last acquire, its client closed and a connection broke."""
        steps = [*self.history, self.step]
        start = max((i for i, each in enumerate(steps) if each in self.acquires), default=0)
        steps = steps[start + 1 :]
        return any(
            each.verb == "close client" and each.process == self.step.process for each in steps
        ) and any(
            each.verb == "kill connections" or each.fault in ("reset", "outage") for each in steps
        )

    def has_unequal_ttls(self):
        """Whether a majority had the first server's token, with ttls that may round differently."""
        row = self.step.before[0]
        ttls = [ms for owner, ms in row if owner == row[0][0]]
        return 2 * len(ttls) > len(row) and max(ttls) > min(ttls)

    def has_acquired(self):
        """Whether this object has acquired or taken over the lock that is now held."""
        for each in reversed(self.history):
            if each.verb in TAKING and each.who == self.step.who and each.results[1] == "True":
                return True
            if not _is_held(each.after[1]):
                break
        return False

    def own_releases(self):
        """Return the caller's releases since its last acquire."""
        mine = self.step.caller, "release"
        return [each for each in self.since_own_acquire() if (each.caller, each.verb) == mine]


PERMITTED = {
    "They are new for each attempt": lambda c: (
        c.failing
        and c.several
        and c.is_short
        and c.theirs in ("False", "RedLockError", "QuorumNotAchieved")
        and c.ours in SUCCESS
        and (c.fault == "empty restart" or not any(owner for owner, _ in c.step.before[1]))
    ),
    "`is_locked` when too few servers reply": lambda c: (
        c.name == "aioredlock" and c.verb == "locked" and c.unreachable and c.theirs == "False"
    ),
    "gets the key later": lambda c: (
        c.fast
        and c.several
        and c.theirs == c.ours
        and c.more_keys
        and c.verb != "release"
        and c.on_majority
    ),
    "`extend` when a minority lacks the key": lambda c: (
        c.name == "aioredlock"
        and (c.verb in ("extend", "inherit") or (c.verb in TAKING and c.held_before))
        and c.theirs == c.ours
        and c.ours in SUCCESS
        and c.fewer_keys
        and c.on_majority
    ),
    "`release`, `extend` or `owned` of a lock that is not held, during an outage": lambda c: (
        c.unreachable
        and c.theirs in ERRORS
        and (
            c.ours in ("NotAcquired", "ReleaseUnlockedLock", "ExtendUnlockedLock")
            or (c.verb, c.ours) == ("owned", "False")
        )
        and not c.held_before
    ),
    "An outage looks like a held lock": lambda c: (
        c.name == "glasslion"
        and c.unreachable
        and c.theirs in ERRORS
        and c.ours in ("False", "RedLockError", "None")
        and not c.more_keys
    ),
    "An expired lock stays lost": lambda c: (
        c.name == "aioredlock"
        and c.verb == "extend"
        and c.ours in ("LockAcquiringError", "RuntimeError")
        and not c.held_before
    ),
    "`get_lock` for a lock that this manager has acquired": lambda c: (
        c.name == "aioredlock"
        and c.verb == "inherit"
        and c.theirs == c.ours == "True"
        and c.held_before
        and c.has_acquired()
    ),
    "but at least the manager's `internal_lock_timeout`": lambda c: (
        c.name == "aioredlock"
        and c.verb == "inherit"
        and c.theirs == c.ours == "True"
        and c.step.keys_differ == "ttl"
        and all(
            theirs <= ours <= max(theirs, Aioredlock.internal_s * 1000)
            for (_, theirs), (_, ours) in zip(*c.step.after, strict=True)
        )
    ),
    "`get_lock` when the key's ttl differs between the servers": lambda c: (
        c.name == "aioredlock"
        and c.verb == "inherit"
        and c.theirs in ("IndexError", "LockAcquiringError", "LockRuntimeError")
        and c.ours == "True"
        and c.has_unequal_ttls()
    ),
    "`unlock` a second time": lambda c: (
        c.verb == "release"
        and c.ours == "None"
        and c.released_before
        and (
            (c.theirs == "LockAcquiringError" and not c.step.keys_differ)
            or (c.theirs == "LockRuntimeError" and c.step.fault and not c.step.keys_differ)
            or (
                c.name == "aioredlock"
                and c.theirs == "None"
                and set(c.differing_owners()) == {(None, "chosen")}
            )
        )
    ),
    "too few servers accept a command": lambda c: (
        c.unreachable
        and not c.minority
        and c.theirs in ("LockAcquiringError", "False")
        and (c.ours == "LockRuntimeError" or (c.name == "aioredlock" and c.more_keys))
    ),
    "another lock object extends a lock without a `timeout`": lambda c: (
        c.leased
        and c.verb == "extend"
        and c.theirs in ("LockNotOwnedError", "NotExpirable")
        and c.ours in SUCCESS
    ),
    "other code has given it a ttl": lambda c: (
        c.fast and (c.theirs, c.ours) == ("None", "NotExpirable")
    ),
    "`acquire` in a thread that has lost the lock": lambda c: (
        c.is_stale and c.theirs == "AlreadyAcquired" and c.ours in ("False", "NotAcquired")
    ),
    "in a thread that has never acquired": lambda c: (
        c.theirs == "AttributeError" and c.ours in ("LockError", "False") and not c.step.keys_differ
    ),
    "`AlreadyStarted`": lambda c: c.theirs == "AlreadyStarted" and c.ours in SUCCESS,
    "may succeed across a short outage": lambda c: (
        c.fast
        and (c.unreachable or (c.fault == "reset" and not c.setup.retries))
        and (
            (c.theirs in ERRORS and c.ours not in ERRORS)
            or (c.several and not c.minority and c.theirs in REFUSALS and c.is_rightful_success())
        )
    ),
    "before its `SET` has reached a slow server": lambda c: (
        c.name.startswith("pottery")
        and c.verb == "block"
        and c.theirs == c.ours == "None"
        and (
            c.differing_owners() == [(c.step.who, None)]
            # The direct path has the original's race, so either side can leave the key.
            or (
                not c.fast
                and c.failing
                and c.differing_owners() == [(None, c.step.who)]
                and any(owner == c.step.who for owner, _ in c.step.after[1][: c.step.servers])
            )
        )
    ),
    "It still deletes them once the servers are back": lambda c: (
        c.name.startswith("pottery")
        and c.fast
        and c.verb == "release"
        and c.unreachable
        and c.held_before
        and c.theirs == c.ours == "QuorumIsImpossible"
        and set(c.differing_owners()) == {(c.step.who, None)}
    ),
    "the repeated release succeeds even if the key is gone": lambda c: (
        c.fast
        and c.verb == "release"
        and c.theirs in ("NotAcquired", "LockNotOwnedError")
        and c.ours == "None"
        and not c.step.keys_differ
        and c.repeats_failed_release()
    ),
    "expires if its process dies": lambda c: (
        c.leased and c.verb in ("exit", "fork", "freeze") and c.fewer_keys
    ),
    "A release without a reply is no error": lambda c: (
        c.fast
        and c.verb == "release"
        and c.unreachable
        and c.ours == "None"
        and not c.more_keys
        and c.step.before[1][0][0] != "chosen"
        and c.step.before[1][0][1] != -1
    ),
    "A server whose connection has broken can keep the key": lambda c: (
        c.fast
        and c.several
        and c.verb == "release"
        and c.theirs == c.ours
        and c.differing_owners() == [(None, c.step.who)]
        and c.has_closed_and_lost_a_connection()
    ),
    "An outage raises `MultipleRedlockException`": lambda c: (
        c.unreachable
        and not c.minority
        and (c.theirs, c.ours) == ("False", "MultipleRedlockException")
    ),
    "A lock is granted although a minority of the servers fails": lambda c: (
        c.minority and c.theirs in ERRORS and c.ours not in ERRORS
    ),
    "a second `acquire` on it fails": lambda c: (
        c.by_object
        and c.acquires
        and c.acquires[-1].results[1] not in SUCCESS
        and c.verb in ("release", "extend", "locked")
        and (
            c.ours in SUCCESS
            or (c.ours == "TooManyExtensions" and c.has_used_all_extensions())
            # Only the drop-in still has a lock to ask the servers about.
            or (c.ours == "QuorumIsImpossible" and c.unreachable and c.held_before)
        )
    ),
    "Only the parent holds the lock": lambda c: (
        c.by_object and c.fast and c.follows("fork") and c.verb in ("release", "extend", "locked")
    ),
    "has lost the lock cannot release it for the next holder": lambda c: (
        c.is_stale
        and c.verb in ("release", "extend", "reacquire", "owned", "locked")
        and not c.fewer_keys
    ),
    "A failed release still stops renewal": lambda c: (
        c.leased
        and c.verb == "release"
        and c.unreachable
        and c.theirs == c.ours
        and c.ours in ERRORS
        and c.differing_owners() == [("chosen", None)]
    ),
    "A release without a reply counts as successful": lambda c: (
        c.name == "glasslion"
        and c.fast
        and c.is_stale
        and c.verb == "release"
        and c.theirs == c.ours == "None"
        and set(c.differing_owners()) == {(c.step.who, None)}
        and not c.setup.retries
        and any(
            each.fault in ("outage", "empty restart", "refusal") and each.servers > 1
            for each in c.own_releases()[:1]
        )
    ),
    "even if another thread has assigned that holder's token": lambda c: (
        c.name == "glasslion"
        and c.verb == "release"
        and c.theirs == c.ours == "None"
        and c.more_keys
        and all(ours != c.step.who for _, ours in c.differing_owners())
        and any(
            each.verb == "inherit" and each.caller != c.step.caller
            for each in c.since_own_acquire()
        )
    ),
}


def permission(name, setup, steps):
    """Return the key of `PERMITTED` that allows the last step's difference, or None."""
    case = Case(name, setup, steps)
    if case.ours in ("HANG", "AssertionError", "AttributeError") or case.leaves_key_for_ever():
        return None
    return next((words for words, applies in PERMITTED.items() if applies(case)), None)
