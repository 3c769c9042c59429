"""Fork detection.

`generation()` is another number in a forked child than in its parent. What belongs to a process (a
lock, a round, a connection) keeps the number it was made under, and compares.

Python's own hooks do not run when C code forks: uWSGI, a program that embeds Python, `ctypes`. So
the number is zeroed in the child by `pthread_atfork`, and on Linux also by the kernel, which sees a
bare `clone` too. Each call into the client reads it. The first read after a fork runs the hooks;
after `os.fork` that is at once.
"""

import os
from weakref import ref

cimport cython

from redlock_fast._platform cimport openssl
from redlock_fast._platform.clock cimport clock_ns, nap

cdef extern from *:
    """
    #if PY_VERSION_HEX < 0x030D0000  /* which has it under its public name */
    #define PyThreadState_GetUnchecked _PyThreadState_UncheckedGet
    #endif
    static int holds_gil(void) {
        PyThreadState *holder = PyThreadState_GetUnchecked();
        return holder != NULL && holder->thread_id == PyThread_get_thread_ident();
    }
    """
    bint holds_gil() noexcept nogil
    unsigned long PyThread_get_thread_ident() noexcept nogil
    void* PyEval_SaveThread() noexcept nogil
    void PyEval_RestoreThread(void*) noexcept nogil

cdef extern from "system.h" nogil:
    ctypedef struct rl_rwlock:
        pass
    void rl_rwlock_init(rl_rwlock*)
    void rl_rwlock_read(rl_rwlock*)
    void rl_rwlock_end_read(rl_rwlock*)
    bint rl_rwlock_try_write(rl_rwlock*)
    void rl_rwlock_end_write(rl_rwlock*)
    void rl_at_fork(
        void (*)() noexcept nogil, void (*)() noexcept nogil, void (*)() noexcept nogil
    )
    void* rl_page_wiped_on_fork()       # NULL: the system has none

cdef list _hooks = []
# Weak references. Not a WeakSet, which is Python code: a signal handler that raises in the middle
# of it would leave a child with its parent's connections.
cdef set _owners = set()
cdef int64_t _latest = 1
cdef int64_t _plain_mark = 0
mark = <int64_t*> rl_page_wiped_on_fork()
if mark == NULL:
    mark = &_plain_mark
mark[0] = _latest


cpdef int64_t generation() noexcept:
    """The number of this process among its forked ancestors; runs the hooks if it is a new one."""
    global _latest
    if mark[0] == 0:
        _latest += 1
        mark[0] = _latest
        for hook in _hooks:
            _run(hook)
        _run(_tell_owners)      # last: they make new objects, which the hooks must not forget
    return mark[0]


cdef void _run(object hook) noexcept:
    hook()      # an exception is printed, and the other hooks run all the same


cpdef after_fork_in_child(object hook):
    """Have `hook()` called in each forked child, before anything else of ours happens there.

    It must not give up the GIL: other threads of the child would find half of the work done.
    """
    _hooks.append(hook)


def _tell_owners():
    for each in list(_owners):
        owner = each()
        if owner is not None:
            owner._after_fork()


cpdef tell_of_forks(object owner):
    """Have `owner._after_fork()` called in each forked child, as long as it lives; as above."""
    _owners.add(ref(owner, _owners.discard))


def register_at_fork(**hooks):
    """`os.register_at_fork`, on systems that can fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(**hooks)


register_at_fork(after_in_child=generation)


# C code forks without a word to Python. If a thread waits for the GIL just then, CPython hangs in
# the child. So threads of ours that run Python code in the background call `stay_awake` before and
# `may_sleep` after, and a fork waits until all of them sleep.
# (Lines are not traced where a mutex is held: a trace function needs the GIL.)

cdef rl_rwlock _awake               # threads that are awake read it, a fork writes
cdef bint _asleep = False           # ... and has it
rl_rwlock_init(&_awake)
cdef unsigned long _python_forker = 0   # a thread in `os.fork`, after which Python resets its GIL


def _before_fork():
    global _python_forker
    _python_forker = PyThread_get_thread_ident()


def _after_fork():
    global _python_forker
    _python_forker = 0


register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork)


@cython.linetrace(False)
cdef void stay_awake() noexcept nogil:
    """This thread is about to need the GIL; not while C code forks."""
    rl_rwlock_read(&_awake)


@cython.linetrace(False)
cdef void may_sleep() noexcept nogil:
    """This thread needs the GIL no more for now."""
    rl_rwlock_end_read(&_awake)


@cython.linetrace(False)
cdef void _prepare() noexcept nogil:
    _wait_until_all_sleep()
    openssl.before_fork()       # last, because those threads may have had to encrypt


@cython.linetrace(False)
cdef void _wait_until_all_sleep() noexcept nogil:
    global _asleep
    cdef int64_t until
    cdef void* state = NULL
    _asleep = rl_rwlock_try_write(&_awake)
    if _asleep or _python_forker == PyThread_get_thread_ident():
        return
    # One may want the GIL, and uWSGI's master never lets go of it.
    if holds_gil():
        state = PyEval_SaveThread()
    until = clock_ns() + 1_000_000_000
    while not _asleep and clock_ns() < until:
        nap(20_000)
        _asleep = rl_rwlock_try_write(&_awake)
    if state != NULL:
        PyEval_RestoreThread(state)


@cython.linetrace(False)
cdef void _in_parent() noexcept nogil:
    openssl.after_fork(False)
    if _asleep:
        rl_rwlock_end_write(&_awake)


@cython.linetrace(False)
cdef void _in_child() noexcept nogil:
    mark[0] = 0
    openssl.after_fork(True)
    rl_rwlock_init(&_awake)


rl_at_fork(_prepare, _in_parent, _in_child)
