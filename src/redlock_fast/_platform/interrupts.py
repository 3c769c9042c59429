"""Exceptions that another thread has set for this one (`PyThreadState_SetAsyncExc`).

Time limits of task queues, and debuggers, stop a thread so. Python raises such an exception between
two instructions of its own, and compiled code that waits has none.

Never compiled.
"""


def raise_pending() -> None:
    """Raise what was set for this thread, and what signal handlers raise. Called by what waits."""
