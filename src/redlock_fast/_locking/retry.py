"""How long a lock pauses between two tries: by the client's `retries`, or by a call's `wait`.

Never: clocks, sleeping, randomness of its own.
"""

from __future__ import annotations

from typing import Any

from redlock_fast._protocol import rules


class Pauses:
    """How long to pause after each try, from `retries` or from `wait`."""

    __slots__ = ("give_up_ns", "last", "settings", "tries", "wait_ns")

    def __init__(self, settings: Any, wait_ns: int | None) -> None:
        self.settings = settings
        self.wait_ns = wait_ns
        self.tries = 0
        self.last = wait_ns == 0
        self.give_up_ns = -1

    def begin(self, now_ns: int) -> None:
        """The wait begins now, without a try."""
        self.give_up_ns = now_ns + self.wait_ns  # type: ignore[operator] # there is a limit of time

    def after(self, start_ns: int, now_ns: int) -> int:
        """The pause after a try that started at `start_ns`; -1: that was the last one."""
        settings = self.settings
        self.tries += 1
        if self.last:
            return -1
        left = -1
        if self.wait_ns is None:
            if self.tries > settings.retries:
                return -1
        else:
            if self.give_up_ns < 0:
                self.give_up_ns = start_ns + self.wait_ns
            left = max(self.give_up_ns - now_ns, 0)
        pause: int
        pause, self.last = rules.pause_ns(left, settings.retry_delay_ns, settings.jitter())
        return pause
