"""Background threads end before a fork, and are back after it; they end with the interpreter.

CPython warns of forks of a process that has threads, and a child has none of them. The owner of a
thread asks `may_start` before, and has

    start()     start it, if it is still needed
    end()       end it; returns when the system does not know it any more
    forget()    called in a forked child: there is no thread
    at_exit()   end it for good

It is held weakly, but while a fork is under way.
"""

import atexit
import os
from _thread import get_ident
from threading import main_thread
from weakref import ref

from redlock_fast._platform.forks cimport after_fork_in_child

cdef extern from "Python.h":
    int Py_AddPendingCall(int (*)(void*) noexcept, void*)

# Weak references to those that have a thread.
cdef set _owners = set()
# Forks that have begun in this process and are not over. Several threads may fork at a time.
cdef int _forks = 0
# Those whose threads start when there is none.
cdef set _later = set()


cpdef bint may_start(object owner) except -1:
    """Say that a thread is about to start. False: not now, `owner.start()` is called later."""
    if _forks:
        _later.add(owner)
        return False
    _owners.add(ref(owner, _owners.discard))
    return True


cpdef has_ended(object owner):
    """Say that there is no thread any more."""
    _owners.discard(ref(owner))


cdef list _those_there():
    return [owner for owner in [each() for each in list(_owners)] if owner is not None]


def _before_fork():
    global _forks
    _forks += 1
    for owner in _those_there():
        _later.add(owner)
        owner.end()


def _after_fork_in_parent():
    global _forks
    _forks -= 1
    # Some CPythons (3.12, 3.13.0) count threads only after this, and would warn of ours. What is
    # pending is done by the main thread, between two instructions: at once, if it is this one.
    if get_ident() != main_thread().ident or Py_AddPendingCall(_start_later, NULL) != 0:
        _start_later(NULL)


cdef int _start_later(void* unused) noexcept:
    while _later and not _forks:
        _later.pop().start()
    return 0


def _after_fork_in_child():
    global _forks
    _forks = 0
    for owner in [*_those_there(), *_later]:
        owner.forget()
    _owners.clear()
    _later.clear()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent)
after_fork_in_child(_after_fork_in_child)


@atexit.register
def _at_exit():
    for owner in _those_there():
        owner.at_exit()
