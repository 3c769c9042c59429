# cython: annotation_typing=True
"""The waiter of a semaphore, which watches several keys and needs any one of them."""

# Compiled by Cython, with the C types of permit_waiter.pxd and of the annotations.

from collections.abc import Iterator
from itertools import islice
from typing import Final

import cython

from redlock_fast._locking.hold import HELD, Hold
from redlock_fast._locking.plan import Plan
from redlock_fast._locking.waiting.polls import looks_free
from redlock_fast._locking.waiting.position import AT_ONCE
from redlock_fast._locking.waiting.releases import ReleaseWatch
from redlock_fast._locking.waiting.wait_queue import WaitQueue
from redlock_fast._locking.waiting.waiter import Waiter
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.round.rules import FOREVER, NO, NO_QUORUM, NS_PER_MS, YES
from redlock_fast._protocol.wire.commands import LOCKED, PEEK

SUFFIX: Final = b":permit:%d"
# A caller that cannot wait gives up after losing the race for this many free permits.
_MAX_RACES: Final = 32
# How long `sweep` may keep trying free permits after a positive `wait` has timed out.
_RACE_NS: Final = 50 * NS_PER_MS
# How many permits `find_spare` asks about: those that fit in one script call.
_SAMPLE: Final = 64


def _number_of(key: bytes) -> int:
    return int(key.rpartition(b":")[2])


class PermitWaiter(Waiter):
    """A waiter for one of `limit` permits. Only its local queue stores the list of their keys."""

    limit: int

    def permit_keys(self, start: int = 0) -> Iterator[bytes]:
        """Yield each permit's key, beginning at permit `start` and wrapping around."""
        for permit in range(self.limit):
            yield self.key + SUFFIX % ((start + permit) % self.limit)

    def candidates(self, first: bytes | None = None) -> Iterator[bytes]:
        """Yield the permit keys that no local caller holds or tries, from `first` or at random."""
        session = self.session
        now = session.driver.now()
        start = int(session.settings.jitter() * self.limit) if first is None else _number_of(first)
        keys = self.permit_keys(start)
        return (key for key in keys if session.queues.local_hold(key, now) is None)

    def find_spare(self, first: bytes | None) -> Plan[bytes | None]:
        """Ask for a free permit. That with the highest number is left to the queue.

        The queue's first client tries that one first. If each caller left another, it would always
        be gone before the attempt of a distant waiter arrives.

        Args:
            first: the caller's last permit, if known. Callers that prefer their own seldom collide.
        """
        session = self.session
        if self.last is not None and looks_free(self.last):
            return None  # the last attempt has failed for a reason that no query shows
        # A script call for each permit, as in a Cluster, would cost more than the queue does.
        combines = session.engine.topology.combines
        keys = list(islice(self.candidates(first), _SAMPLE)) if combines else []
        # Of two, one was just refused or has a waiter, and the other is left to the queue.
        if len(keys) <= 2 or self.call.expire_if_due(session.driver.now()):
            return None
        round: Round = self._new_query(PEEK, keys, b"")
        self._prepare_optional(round)
        self._note_optional((yield round))
        free = [key for item, key in enumerate(keys) if round.verdict(item) == NO]
        highest = max(free, key=_number_of, default=None)
        return next((key for key in free if key != highest), None)

    # -- how it differs from a waiter for one key

    def _new_attempt(self, name: str | bytes, key: bytes) -> Hold:
        suffix = key[len(self.key) :]
        name = name + suffix.decode() if isinstance(name, str) else name + suffix
        hold = Waiter._new_attempt(self, name, key)
        if self.offer is None:
            self.session.index.add_attempt(hold)  # so local callers try other permits
        return hold

    def _ends_with(self, round: Round, now: cython.longlong) -> bool:
        """A refused permit does not end the call, because others may be free."""
        return Waiter._ends_with(self, round, now) and round.verdict(0) != NO

    def _claim_first(self, queue: WaitQueue, now: cython.longlong) -> None:
        """Subscribe to several keys only once the masters confirm that this client is first."""
        if self.limit == 1:
            Waiter._claim_first(self, queue, now)

    def _schedule_poll(self, queue: WaitQueue, round: Round, now: cython.longlong) -> None:
        """Only a round on all keys counts as a poll.

        So does an attempt on a key that looks free, or many such keys would leave no pause.
        """
        if round.item_count == self.limit or looks_free(round):
            Waiter._schedule_poll(self, queue, round, now)

    def _try(self, queue: WaitQueue, now: int) -> Plan[bool]:
        """Try the key that was offered, or one that may be free. Of several, ask which are."""
        watch: ReleaseWatch | None = self.offer
        if watch is None:
            ready = queue.watches_to_try(now)
            # If keys look free but cannot be had, a query before each attempt would show nothing.
            is_known = now < queue.polls.due_ns and self.last is not None and looks_free(self.last)
            if len(ready) > 1 and not is_known:
                yield from self._check(queue, ready)
                return False
            if not ready:  # another thread has taken the key since the state was chosen
                return False
            watch = ready[-1]
        yield from self._try_key(queue, watch)
        return True

    def _check(self, queue: WaitQueue, watches: list[ReleaseWatch]) -> Plan[None]:
        """Query which of these keys are free, and offer those to the local waiters.

        Attempts on all the keys would briefly block other clients from each of them.
        """
        watch: ReleaseWatch
        round: Round = self._new_query(PEEK, [watch.key for watch in watches], b"")
        self._prepare_optional(round)
        now = FOREVER
        try:
            for watch in watches:
                watch.begin_attempt()
            now = yield round
        finally:
            if now >= self.call.limit_ns:
                for watch in watches:
                    watch.try_at(AT_ONCE)  # timed out or interrupted: the next waiter checks again
        if now >= self.call.limit_ns:
            return
        free = []
        for item, watch in enumerate(watches):
            if round.verdict(item) == NO:
                watch.try_at(AT_ONCE)
                free.append(watch)
            elif round.verdict(item) == YES:
                self.session.queues.note_taken(queue, watch, 0, now)
        queue.offer(free)
        self._on_round(queue, round, now)

    def last_chance(self, queue: WaitQueue) -> Plan[bool]:
        """After timing out, try the permits regardless of the queue order, as for a plain lock."""
        return self.sweep()

    def sweep(self) -> Plan[bool]:
        """Try a random permit, and then free ones, until one is granted or all are seen held."""
        self.last = None
        key = next(self.candidates(), None)
        # Try a permit that a local caller is still acquiring, to tell an outage from contention.
        if key is None:
            holds = map(self.session.index.holds.get, self.permit_keys())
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
