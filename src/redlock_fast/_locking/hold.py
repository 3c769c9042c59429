"""A lock as the plans see it, and the settings that the plans of one client have in common.

It holds what is known of the lock without asking a master. What it does next stands in `plan`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from sys import is_finalizing
from typing import Any, Final, TypeAlias

import cython

from redlock_fast._locking.key_repair import Healing
from redlock_fast._platform.forks import generation
from redlock_fast._protocol.fleet import Fleet
from redlock_fast._protocol.round import Round
from redlock_fast._protocol.rules import MAX_MS, drift_ns, ns_of

log = logging.getLogger("redlock_fast")

# Called with the lock and the reason ("expired" or "foreign") when a lock is lost.
OnLost: TypeAlias = Callable[[Any, str], object]

# States of a hold.
HELD: Final = 0
RELEASED: Final = 1
LOST: Final = 2


class Settings:
    """What the plans of one client have in common.

    Args:
        retries: tries after the first.
        retry_delay_ns: upper bound of the random pause between two tries.
        drift_factor: share of a ttl that the clocks may be wrong by.
        max_ttl_ms: the longest ttl that callers may ask for.
        draw: gives so many fresh tokens.
        jitter: draws from [0, 1).
        lock_type: the facade's subclass of `Hold`.
    """

    def __init__(
        self,
        retries: int,
        retry_delay_ns: int,
        drift_factor: float,
        draw: Callable[[int], list[bytes]],
        jitter: Callable[[], float],
        lock_type: type[Hold],
        max_ttl_ms: int = MAX_MS,
    ) -> None:
        self.retries = retries
        self.retry_delay_ns = retry_delay_ns
        self.drift_factor = drift_factor
        self.draw = draw
        self.jitter = jitter
        self.lock_type = lock_type
        self.max_ttl_ms = max_ttl_ms
        self.warned: dict[str, int] = {}  # when each warning was logged

    def lasting_ns(self, ttl_ms: int) -> int:
        """What a ttl leaves after the drift: the validity before any time has passed."""
        ttl_ns = ns_of(ttl_ms)
        return ttl_ns - drift_ns(ttl_ns, self.drift_factor)


@cython.freelist(1024)  # or many that are held at a time make the garbage collector run
@cython.cclass
class Hold:
    """A lock as the plans see it; the facades' `Lock` objects add the verbs.

    Attributes:
        key: the resource, as bytes.
        secret: the token, as bytes.
        ttl_ms: what the key's expiry was last set to.
        reached: bits of the masters that the SET went to.
        deadline_ns: until when the lock is ours.
        validity_ns: what was left until then when the lock was granted.
        state: HELD, RELEASED or LOST.
        reason: why it is LOST: "expired" once the deadline has passed, "foreign" before that.
        origin, item: the round and the item that it was granted by; None for an adopted lock.
        told: the program knows the token, so others may use it.
        unanswered: an extension was sent that no quorum has answered, and may still be carried out.
        healing: which masters got the key again; None: no extension was confirmed yet.
        ending, place: the round and the item that it is released by; None before.
        least_ms: the shortest ttl that it was extended to, or taken with.
        process: the generation (see `system`) of the process that took the lock.
        resource: the resource as the user named it (set by the facade, as the next two).
        owner: the client.
        guard: serialises the extensions, made when it is needed.
        watchers: called when the lock is released or lost; None: there are none.
        number: its fence, see `fences`; 0: it has none.
        context, granted_ns: the caller's, and when it was granted, if a tracer is to be told.

    Of a lock that is renewed, for `renewal`:
        due_ns: when it is to be extended; 0: it is not renewed (any more).
        end_ns: it is not held for longer than this.
        holder: the thread or task that holds it.
        tell: called with the lock and the reason, if it is lost.
        cover: a `standby.Cover`: it is renewed while Python cannot; None: it has no standby.
    """

    # For type checkers; holds.pxd makes them fields of a C struct.
    key: bytes
    secret: bytes
    ttl_ms: int
    reached: int
    deadline_ns: int
    validity_ns: int
    state: int
    reason: str
    origin: Round | None
    item: int
    told: bool
    unanswered: bool
    healing: Healing | None
    ending: Any
    place: int
    least_ms: int
    process: int
    resource: str | bytes
    owner: Any
    guard: Any
    watchers: list[Callable[[], Any]] | None
    due_ns: int
    end_ns: int
    holder: Any
    tell: Callable[[Any, str], Any] | None
    cover: Any
    number: int
    context: Any
    granted_ns: int

    # (Not `__del__`, which Python calls once for each piece of memory, and this one is recycled.)
    def __dealloc__(self) -> None:
        if not self.due_ns and self.context is None:
            return
        if self.process != generation() or is_finalizing():
            return
        if self.context is not None and self.owner is not None:
            facts = self.key, self.granted_ns, self.deadline_ns, "expired"
            self.owner._fleet.traces.add(self.context, "hold", *facts)
        if self.due_ns:
            name = ascii(self.resource)[:80]
            extra = {"redlock_resource": self.resource}
            log.warning("lock %s was dropped without a release: its ttl ends it", name, extra=extra)

    def claim(self, resource: str | bytes, owner: Any) -> None:
        """The facade takes the lock over."""
        self.resource = resource
        self.owner = owner

    def voters(self) -> int:
        """Bits of the masters that may hold our key.

        Not those that have last answered "taken": if one of them has our token all the same, it is
        the same server as another one, and must not count twice.
        """
        bits = self.reached
        if self.origin is not None:
            bits &= ~self.origin.refused(self.item)
        return bits if self.healing is None else self.healing.voters(bits)

    def is_sure(self, fleet: Fleet, round: Round, item: int, now: int) -> bool:
        """Has a quorum of masters extended the lock, none of which can still shorten its ttl?

        An earlier, shorter extension may be on its way where a connection broke (rule 7).
        """
        since = 0 if self.origin is None else self.origin.start_ns
        sure = round.granted(item, now) & ~fleet.adrift(since)
        return 2 * sure.bit_count() > fleet.n

    def cover_by(self, standby: Any, settings: Settings, now: int) -> None:
        """Have a `NativeRenewer` renew the lock, which is held `now`, while Python cannot."""
        self.uncover()
        drift = drift_ns(ns_of(self.ttl_ms), settings.drift_factor)
        self.cover = standby.cover(self.key, self.secret, self.ttl_ms, drift, self.end_ns)
        self.put_off(settings, self.ttl_ms, now)

    def uncover(self) -> None:
        """The standby renews it no more. What was sent may still be carried out."""
        cover, self.cover = self.cover, None
        if cover is not None and cover.in_flight:
            self.unanswered = True

    def put_off(self, settings: Settings, ttl_ms: int, now: int) -> None:
        """The standby need not renew the lock before half of what is left of it is over.

        Answers to what it has sent count after the deadline, too, but only from masters that had
        granted the lock by `now`, when it was held, and to which no SET of it is on its way
        (rule 7): such a master proves that no other client has had the key since.

        Args:
            ttl_ms: what the standby is to set, the same as the plans: its command may come last.
        """
        cover = self.cover
        if cover is not None and cover.ttl_ms != ttl_ms:
            self.uncover()
            cover = cover.anew(ttl_ms, drift_ns(ns_of(ttl_ms), settings.drift_factor))
            self.cover = cover
        if cover is None or self.origin is None:
            return
        due = now + (self.deadline_ns - now) // 2
        counted = self.origin.granted(self.item, now)
        if self.healing is not None:
            counted &= ~self.healing.unsure()
        cover.put_off(due, self.voters(), counted)

    def is_over(self, now: int) -> bool:
        """Has the deadline passed, for good? All that had arrived by `now` was read.

        Unless renewals by the standby have saved the lock, nothing that comes later does.
        """
        if now < self.deadline_ns:
            return False
        cover = self.cover
        if cover is not None:
            until = cover.until_ns()
            if until > now:
                self.deadline_ns = until
                return False
            self.cover = None
        return True

    def end(self, round: Round, place: int, now: int) -> None:
        """The lock is being released, by this round."""
        self.ending = round
        self.place = place
        if now < self.deadline_ns:
            self.leave()
        else:
            self.lose("expired")

    def leave(self) -> None:
        """The lock is released, or handed over: it is no longer held, and not lost."""
        self.state = RELEASED
        self._over()

    def lose(self, reason: str) -> None:
        """The lock is lost, for good."""
        self.state = LOST
        self.reason = reason
        tell, self.tell = self.tell, None
        if tell is not None:
            tell(self, reason)
        self._over()

    def watch(self, wake: Callable[[], Any]) -> None:
        """Have `wake()` called when the lock is released or lost."""
        if self.watchers is None:
            self.watchers = []
        self.watchers.append(wake)

    def unwatch(self, wake: Callable[[], Any]) -> None:
        """Do not have it called any more."""
        if self.watchers is not None:
            self.watchers.remove(wake)

    def _over(self) -> None:
        self.due_ns = 0
        self.cover = None
        self.holder = None
        if self.watchers is not None:
            for wake in self.watchers:
                wake()
            self.watchers = None
