"""Semaphores: one plain lock for each permit.

A quorum must grant the same permit. If each master counted holders, or chose the permit, three
callers could each have a quorum of a semaphore of two.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from redlock_fast._locking.hold import HELD, Hold
from redlock_fast._locking.plan import Plan
from redlock_fast._locking.request import PERMIT, Request
from redlock_fast._locking.session import Session
from redlock_fast._locking.waiting.contend import run, warn_of_deadlock
from redlock_fast._locking.waiting.wait_queue import WaitQueue
from redlock_fast._locking.waiting.waiter import Waiter
from redlock_fast._protocol.commands import LOCKED
from redlock_fast._protocol.rules import FOREVER, NO, NO_QUORUM, NS_PER_MS

MAX_LIMIT: Final = 1024
_SUFFIX: Final = b":permit:%d"
# A caller that cannot wait gives up after losing the race for this many free permits.
_MAX_RACES: Final = 32
# How long `sweep` may keep trying free permits after a positive `wait` has timed out.
_RACE_NS: Final = 50 * NS_PER_MS


def permits_of(name: str | bytes, key: bytes, limit: int) -> dict[bytes, str | bytes]:
    """The key and the name of each permit's lock."""
    ends = [_SUFFIX % permit for permit in range(limit)]
    return {key + end: name + end.decode() if isinstance(name, str) else name + end for end in ends}


def acquire_permit(
    session: Session, request: Request, name: str | bytes, key: bytes, limit: int
) -> Plan[Hold | None]:
    """Acquire one of `limit` permits. See `contend.run` for the result and errors."""
    session.recorder.flush_traces()
    waiter = PermitWaiter(session, request.of_kind(PERMIT), name, key, None)
    waiter.permits = range(limit)
    cannot_wait = waiter.call.expire_if_due(waiter.since_ns)
    return run(waiter, waiter.sweep() if cannot_wait else waiter.in_turn())


class PermitWaiter(Waiter):
    """A waiter for a semaphore's permit. Only its local queue stores the list of permit keys."""

    permits: range

    def keys(self, start: int = 0) -> Iterator[bytes]:
        """Yield each permit's key, beginning at permit `start` and wrapping around."""
        for permit in self.permits:
            yield self.key + _SUFFIX % ((start + permit) % len(self.permits))

    def candidates(self) -> Iterator[bytes]:
        """Yield the permit keys that no local caller holds or is acquiring, from a random start."""
        session = self.session
        now = session.driver.now()
        keys = self.keys(int(session.settings.jitter() * len(self.permits)))
        return (key for key in keys if session.queues.local_hold(key, now) is None)

    def in_turn(self) -> Plan[bool]:
        """Try a random permit unless other callers wait for it, and then wait."""
        queues = self.session.queues
        # One queue per limit, so that a waiter with a small limit cannot block larger limits.
        queue_key = b"%s:permits:%d" % (self.key, len(self.permits))
        key = None if queue_key in queues.queues else next(self.candidates(), None)
        if key is not None and not queues.is_busy(key) and (yield from self.attempt(key)):
            return True
        if self.request.wait_ns == FOREVER and all(map(self._is_of_caller, self.keys())):
            warn_of_deadlock(self.session, self.name, self.since_ns)
        return (yield from self.wait(queue_key, self.keys()))

    def _is_of_caller(self, key: bytes) -> bool:
        hold = self.session.queues.holds.get(key)
        reference = None if hold is None else hold.holder
        holder = None if reference is None else reference()
        return holder is not None and holder._is_of_caller()

    def last_chance(self, queue: WaitQueue) -> Plan[bool]:
        """After timing out, try the permits regardless of the queue order, as for a plain lock."""
        return self.sweep()

    def sweep(self) -> Plan[bool]:
        """Try a random permit, and then free ones, until one is granted or all are seen held."""
        self.last = None
        key = next(self.candidates(), None)
        # Try a permit that a local caller is still acquiring, to tell an outage from contention.
        if key is None:
            holds = map(self.session.queues.holds.get, self.keys())
            key = next((hold.key for hold in holds if hold and hold.state is not HELD), None)
        split: set[bytes] = set()  # permits that appear free, but whose vote was split
        for _ in range(_MAX_RACES):
            if key is None or (yield from self.attempt(key)):
                return key is not None
            if self.last is None or self.last.verdict(0) != NO:
                break
            if self.request.wait_ns > 0 and self.call.expire_if_due(
                self.session.driver.now() - _RACE_NS
            ):
                break
            if self.last.granted(0, FOREVER):
                split.add(key)
            keys = [each for each in self.candidates() if each not in split]
            if keys in ([], [key]):
                break
            round = yield from self.query(LOCKED, keys, b"")
            if round.verdict(0) == NO_QUORUM and not round.cut_short:
                self.last = round
            key = next((each for i, each in enumerate(keys) if round.verdict(i) == NO), None)
        return False
