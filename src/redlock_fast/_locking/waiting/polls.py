"""When waiters poll. Polls find locks that expire, or that other libraries release."""

# Compiled by Cython, with the C types of polls.pxd.

from typing import Final

from redlock_fast._locking.request import PERMIT, Request
from redlock_fast._locking.waiting.position import AT_ONCE, FAILED, FIRST, STAY_NS, Position
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.round.rules import FOREVER, MIN_PAUSE_NS, NO, NS_PER_MS, YES, is_quorum

# A waiter that may back off pauses for its wait so far divided by `POLL_SHARE`, but for at most
# `POLL_NS`.
POLL_SHARE: Final = 16
POLL_NS: Final = 1_000 * NS_PER_MS


def looks_free(round: Round) -> bool:
    """Return whether this failed round is an attempt whose key a query would still find free."""
    return round.creates and not is_quorum(round.taken_by(0), round.master_count)


def is_too_late(round: Round) -> bool:
    """Return whether this failed round is an attempt that a quorum has granted, but too late."""
    return round.creates and round.verdict(0) == YES


def may_back_off(request: Request, retry_delay_ns: int, can_notify: bool) -> bool:
    """May the pauses between polls grow beyond the client's `retry_delay`?"""
    if retry_delay_ns < request.poll_ns < FOREVER:  # the caller has asked for longer pauses
        return True
    # A wait with a limit keeps its poll rate, because other libraries release without notifying.
    # They never hold permits, so a wait for a permit may slow down.
    return can_notify and (request.wait_ns == FOREVER or request.kind is PERMIT)


class Polls:
    """The poll timer of one local queue. Only its own methods change its attributes.

    Attributes:
        due_ns: when to check all keys, though no release was announced.
        max_pause_ns: the shortest `Request.poll_ns` of the queue's callers, since the first polls
            for all.
    """

    due_ns: int

    def __init__(self, position: Position, now: int) -> None:
        self.position = position
        self.max_pause_ns = FOREVER
        self.restart(now)

    def restart(self, now: int) -> None:
        """Schedule a first poll, as for a new queue."""
        pause_ns = min(self.position.servers.settings.retry_delay_ns, self.max_pause_ns)
        self.due_ns = now + max(pause_ns, MIN_PAUSE_NS)

    def schedule(
        self, round: Round, retry_delay_ns: int, share: float, waited_ns: int, now: int
    ) -> None:
        """Schedule the poll that follows a failed attempt or a query, which ended `now`.

        Args:
            share: the random part of the delay to use, up to 1.
            waited_ns: how long the caller has waited; 0 if it may not back off.
        """
        position = self.position
        pause_ns = max(int(retry_delay_ns * share), min(waited_ns // POLL_SHARE, POLL_NS))
        pause_ns = min(pause_ns, self.max_pause_ns)
        if position.state is FIRST and round.verdict(0) == NO and looks_free(round):
            pause_ns = min(pause_ns, int(STAY_NS * share))  # others wait for its stay to end
        elif position.entry and position.state is FAILED:
            pause_ns = max(pause_ns, position.pause_ns)
        latency_ns = 0 if is_too_late(round) else now - round.started_at
        self.due_ns = position.servers.next_ns(pause_ns, latency_ns, now)

    def shorten_pause(self, pause_ns: int, now: int) -> None:
        """Lower `max_pause_ns` for a new caller, and bring the next poll forward to match."""
        self.max_pause_ns = pause_ns
        self.due_ns = min(self.due_ns, now + max(pause_ns, MIN_PAUSE_NS))

    def allow_pause(self, pause_ns: int) -> None:
        """Set `max_pause_ns` for the polls after the next one."""
        self.max_pause_ns = pause_ns

    def postpone(self, until_ns: int) -> None:
        """Make no poll before this time, because a batch polls instead."""
        self.due_ns = max(self.due_ns, until_ns)

    def poll_at_once(self) -> None:
        """Make the next poll due."""
        self.due_ns = AT_ONCE
