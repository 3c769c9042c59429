"""Runs a drop-in's operation, written once, for threads or for asyncio.

An operation is a generator that yields the result of each call that does I/O, and is sent its
value: `reply = yield client.get(name)`. With an asyncio client that result is an awaitable.
"""

from asyncio import CancelledError
from collections.abc import Generator
from typing import Any, TypeVar

from redlock_fast._locking.plan cimport advance

from redlock_fast.compat._shared.values import not_awaitable

__all__ = ["Steps", "run", "run_async"]

T = TypeVar("T")
Steps = Generator[Any, Any, T]


cpdef run(steps):
    """Run an operation whose calls block. Raises TypeError if one returns a coroutine."""
    cdef bint ended = False
    result = None
    while True:
        result = advance(steps, result, &ended)
        if ended:
            return result
        if type(result) is not bool:
            not_awaitable(result)


async def run_async(steps):
    """Run an operation, awaiting each call that it yields. Errors are thrown back into it."""
    cdef bint ended = False
    call = advance(steps, None, &ended)
    while not ended:
        try:
            result = await call
        except (Exception, CancelledError) as error:
            try:
                call = steps.throw(error)
            except StopIteration as end:
                return end.value
        else:
            call = advance(steps, result, &ended)
    return call
