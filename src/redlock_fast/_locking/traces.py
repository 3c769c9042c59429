"""What a tracer is to be told of calls that acquire and of locks, once they are over.

It is told before a lock is acquired, and after one was released. So it may take its time: no caller
waits for it with a new lock, which would get old meanwhile.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from redlock_fast._platform.parking import caller_id

log = logging.getLogger("redlock_fast")

# If more than these wait, the oldest are left out: memory has a bound, though the tracer is slow.
MOST: Final = 10_000


class Traces:
    """What waits for one tracer.

    Args:
        trace: called with the `contextvars.Context` of the caller; "acquire" or "hold"; the key;
            from when to when, by `now_ns`; and the outcome.
    """

    def __init__(self, trace: Callable[..., object]) -> None:
        self.trace = trace
        self._waiting: deque[tuple[Any, ...]] = deque(maxlen=MOST)
        self._threads: set[int] = set()  # that call the tracer now

    def add(self, *facts: Any) -> None:
        """Have the tracer called with these."""
        self._waiting.append(facts)

    def tell(self) -> None:
        """Call the tracer with all that waits. What it raises is logged."""
        me = caller_id()
        if me in self._threads:  # the tracer uses the client itself
            return
        self._threads.add(me)
        try:
            for _ in range(len(self._waiting)):
                if self._waiting:  # other threads tell it, too
                    self.trace(*self._waiting.popleft())
        except Exception:
            log.exception("the tracer failed")
        finally:
            self._threads.discard(me)
