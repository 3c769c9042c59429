"""Delivers exceptions that another thread has set with `PyThreadState_SetAsyncExc`.

Debuggers and the time limits of task queues stop a thread in this way. Python raises such an
exception only between bytecode instructions, which a compiled wait loop does not execute.

This module must therefore never be compiled.
"""


def raise_pending() -> None:
    """Run bytecode, so that pending signal handlers run and asynchronous exceptions are raised."""
