"""The log of steps, which is on while the logger `redlock_fast.steps` itself has the level DEBUG.

A step is noted as `if is_on(): note(text)`. That only appends to the process's buffer, and runs no
Python code, so the owner of a client's lock may do it. It comes after the last change of an
atomic section. Only `write` calls the handlers; see `_drivers/step_writer.py`.

`repr`, `str` and the formatting of a Python int run signal handlers. Where no exception may arise,
build the text only from strings, floats, C integers and direct calls of `__repr__`.
"""

import logging
import sys
import threading
from contextlib import suppress
from contextvars import Context, ContextVar
from traceback import print_exc

from cpython.pythread cimport PyThread_get_thread_ident
from cpython.time cimport PyTime_TimeRaw

from redlock_fast._platform.forks cimport after_fork_in_child, process_now
from redlock_fast._platform.parking cimport caller_id, is_own_thread, thread_serial

# The most steps to buffer. Further ones are only counted, which bounds memory if a handler is slow.
MAX_STEPS = 10_000
cdef Py_ssize_t MAX_KEY_BYTES = 200

# C globals survive the interpreter's shutdown, when finalizers may still use a client.
cdef object is_finalizing = sys.is_finalizing
# Not through `logging.getLogger`, which a test may have replaced by a mock.
_logger = logging.root.manager.getLogger("redlock_fast.steps")
cdef int DEBUG = logging.DEBUG
cdef bint _on = False
cdef object _listener = None
cdef list _steps = []                   # (time of day in ns, call, text)
cdef Py_ssize_t _dropped = 0
cdef bint _writing = False
cdef object _calls = 0
# The latest call of each thread or task, as (number, caller), the oldest first.
cdef dict _latest = {}
cdef object _running_task = None
# True in a handler. If that takes a lock, it must cause no records, or the log would never end.
cdef object _muted = ContextVar("redlock_fast.muted", default=False)


cpdef bint is_on() noexcept:
    """Should steps be noted, according to the last `refresh`?"""
    return _on and not is_finalizing()


cpdef bint refresh() except -1:
    """Read the logger's own level, as each call does at its start and after a wait. See `is_on`."""
    global _on
    cdef bint was_on = _on
    # The logger is None at shutdown, and a mock if a test has replaced `logging` or its root.
    level = getattr(_logger, "level", 0)
    _on = _listener is not None or isinstance(level, int) and 0 < level <= DEBUG
    if _on and not was_on:
        _logger.disabled = False    # `dictConfig` disables the loggers that exist already
    elif was_on and not _on:
        _latest.clear()
    return is_on()


def divert(listener):
    """Pass each step's text to `listener` at once, as the simulator does. None ends that."""
    global _listener
    _listener = listener
    refresh()


def find_tasks_with(running_task):
    """Set the function that returns the running task or None. It must run no Python code."""
    global _running_task
    _running_task = running_task


cpdef begin_call():
    """Give the next steps of this thread or task a new call number. Returns the call."""
    global _calls
    task = None if _running_task is None else _running_task()
    key = caller_id() if task is None else id(task)
    if task is not None:
        caller = task.get_name()
    elif is_own_thread():
        caller = "background"
    else:
        # `current_thread` is Python code, where a signal handler could abort a release.
        # Keep only the name, because the thread's object may refer to a lock that is renewed.
        # The writer cannot look it up later, because some pools rename a thread for each job.
        ident = <unsigned long> PyThread_get_thread_ident() if key == thread_serial() else key
        caller = getattr(getattr(threading, "_active", {}).get(ident), "_name", ident)
    if _muted.get():
        return None
    number = _calls = _calls + 1
    call = (number, caller)
    _latest.pop(key, None)
    _latest[key] = call
    if len(_latest) > MAX_STEPS:
        _latest.pop(next(iter(_latest), None), None)
    return call


cpdef note(str text):
    """Buffer a step of the running call."""
    task = None if _running_task is None else _running_task()
    # There is no call yet if the log was turned on during it.
    _add(_latest.get(caller_id() if task is None else id(task)) or begin_call(), text)


cpdef note_for_client(str text):
    """Buffer a step that belongs to no call, such as the end of a connection."""
    if refresh():   # no call may have run since the log was turned off
        _add(None, text)


cdef _add(tuple call, str text):
    global _dropped
    if _listener is not None:
        _listener(text)
    elif not _muted.get():
        step = (PyTime_TimeRaw(), call, text)
        if len(_steps) < MAX_STEPS:
            _steps.append(step)
        else:
            _dropped += 1


cpdef str quoted(bytes key):
    """Return a key for a message: quoted, bounded, and with unprintable characters escaped."""
    text = key[:MAX_KEY_BYTES].decode("utf-8", "surrogateescape").__repr__()
    return text if len(key) <= MAX_KEY_BYTES else text + "..."


def is_pending():
    """Has `write` anything to do?"""
    return bool(_steps) and not _writing


def write():
    """Pass the buffered steps to the handlers, unless another caller is doing so."""
    global _steps, _dropped, _writing
    cdef list steps, empty = []
    cdef Py_ssize_t dropped
    cdef object process = process_now(), context = Context()
    if _writing:
        return
    steps, dropped = _steps, _dropped
    _steps, _dropped, _writing = empty, 0, True
    try:
        if dropped:
            text = f"{dropped} steps were dropped here, because the handlers are too slow"
            steps.append((steps[-1][0], None, text))
        context.run(_muted.set, True)
        for step in steps:
            if process == process_now():    # under gevent, a forked child inherits this loop
                context.run(_handle, *step)
    finally:
        _writing = False


def _handle(at_ns, tuple call, str text):
    """Pass one step to the handlers, as a record with the time and the thread of the step."""
    number, caller = call or (None, "client")
    name = f"thread {caller}" if type(caller) is int else caller
    message = f"{name}: {text}" if call is None else f"call {number} ({name}): {text}"
    try:
        if _logger.manager.disable < DEBUG:
            record = _logger.makeRecord(_logger.name, DEBUG, "", 0, message, (), None)
            record.relativeCreated += at_ns / 1e6 - record.created * 1000
            record.created, record.msecs = at_ns / 1e9, float(at_ns // 1_000_000 % 1000)
            record.threadName, record.redlock_call = name, number
            _logger.handle(record)
    except Exception:
        if logging.raiseExceptions:     # print the error, as `logging` does for its own handlers
            with suppress(Exception):
                print_exc()


def _forget():
    global _dropped, _writing
    _dropped, _writing = 0, False
    _steps.clear()


after_fork_in_child(_forget)
refresh()
