"""How tasks are told that they have lost a lock: by a callback, and by being cancelled.

A lock is lost in the middle of a plan, where nothing of the user's may run. So the event loop does
all this a little later.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from typing import Any

from redlock_fast._locking.hold import OnLost
from redlock_fast._locking.telemetry import shown

log = logging.getLogger("redlock_fast")

# Callbacks that run: a loop holds its tasks weakly.
_callbacks: set[asyncio.Task[None]] = set()


def in_task(on_lost: OnLost) -> OnLost:
    """Calls `on_lost`, which may be a coroutine function, in a task of its own."""

    async def call(lock: Any, reason: str) -> None:
        try:
            result = on_lost(lock, reason)
            if inspect.isawaitable(result):
                await result
        except Exception:
            log.exception("on_lost failed")

    def start(loop: asyncio.AbstractEventLoop, lock: Any, reason: str) -> None:
        task = loop.create_task(call(lock, reason))
        _callbacks.add(task)
        task.add_done_callback(_callbacks.discard)

    def tell(lock: Any, reason: str) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:  # a coroutine that is thrown away after its loop
            name = shown(lock.resource)
            extra = {"redlock_resource": lock.resource}
            log.warning("lock %s was lost, and on_lost is not called: no loop", name, extra=extra)
            return
        loop.call_soon(start, loop, lock, reason)

    return tell


class Body:
    """The task that runs a with-block, to be cancelled if the lock is lost.

    It counts cancellations, as `asyncio.timeout` does, so as not to take another one for its own.
    Knows neither lock nor context: a lock that is dropped must go at once, or it would be renewed.

    Args:
        task: None: it is not cancelled.
        on_lost: called besides.
    """

    __slots__ = ("_before", "_task", "_was_cancelled", "on_lost")

    def __init__(self, task: asyncio.Task[Any] | None, on_lost: OnLost | None) -> None:
        self._task = task
        self.on_lost = on_lost
        self._before = 0 if task is None else task.cancelling()
        self._was_cancelled = False

    def __call__(self, lock: Any, reason: str) -> None:
        """The lock is lost."""
        if self.on_lost is not None:
            in_task(self.on_lost)(lock, reason)
        if self._task is not None:
            asyncio.get_running_loop().call_soon(self._cancel, shown(lock.resource))

    def _cancel(self, name: str) -> None:
        if self._task is not None:
            self._was_cancelled = self._task.cancel(f"lock {name} was lost")

    def leave(self) -> bool:
        """The block is over. Returns whether it was cancelled by this, and by nothing else."""
        task, self._task = self._task, None
        return self._was_cancelled and task is not None and task.uncancel() <= self._before
