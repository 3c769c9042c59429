"""Runs several plans within one, so that none of them waits for another one's round."""

from __future__ import annotations

from contextlib import ExitStack

from redlock_fast._locking.plan import AnyRound, Plan, Wait
from redlock_fast._protocol.fleet import Fleet
from redlock_fast._protocol.round import Round
from redlock_fast._protocol.rules import FOREVER


class Jobs:
    """Concurrent plans. The plan that owns them yields `wait`, and then calls `resume`.

    Attributes:
        running: each plan that has not returned, and what it waits for.
    """

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self.wait = AnyRound()
        self.running: dict[Plan[None], Round | Wait | None] = {}

    def advance(self, plan: Plan[None], now: int | None = None) -> Plan[None]:
        """Start a plan, or resume it `now`, and run it until it has to wait."""
        self.running[plan] = None
        try:
            step = next(plan) if now is None else plan.send(now)
            while step is None:
                step = plan.send((yield None))
        except StopIteration:
            del self.running[plan]
            return
        self.running[plan] = step
        if isinstance(step, Round):
            self.wait.new.append(step)
        else:
            step.wake = self.wait.notify

    def resume(self, now: int) -> Plan[None]:
        """Advance each plan whose round or wait is over."""
        for plan, step in list(self.running.items()):
            if isinstance(step, Wait):
                if not step.notified and now < step.until_ns:
                    continue
                step.wake, step.notified = None, False
            elif step in self.wait.open:
                continue
            yield from self.advance(plan, now)

    def due_ns(self) -> int:
        """When the first `Wait` of a plan is over."""
        waits = [step for step in self.running.values() if isinstance(step, Wait)]
        return min((0 if wait.notified else wait.until_ns for wait in waits), default=FOREVER)

    def close(self) -> None:
        """Abandon the rounds, and then have every plan clean up."""
        with ExitStack() as stack:
            for plan, step in self.running.items():
                stack.callback(plan.close)
                if isinstance(step, Round):
                    self._fleet.abandon(step)
