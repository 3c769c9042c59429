"""Fork detection.

`generation()` differs between a forked child and its parent. An object that belongs to one process
(a lock, a round, a connection) stores the number at its creation, and compares it later.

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
    #if PY_VERSION_HEX < 0x030D0000  /* the function is public only since 3.13 */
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
    void* rl_page_wiped_on_fork()       # NULL: the system does not support such pages

cdef list _hooks = []
# Weak references to the objects to notify in a forked child. A WeakSet runs Python code, where a
# signal handler could raise and leave the child with its parent's connections.
cdef set _owners = set()
cdef int64_t _latest = 1
cdef int64_t _plain_mark = 0
mark = <int64_t*> rl_page_wiped_on_fork()
if mark == NULL:
    mark = &_plain_mark
mark[0] = _latest


cpdef int64_t generation() noexcept:
    """Return a number that grows with each fork. A child's first call runs the fork hooks."""
    global _latest
    if mark[0] == 0:
        _latest += 1
        mark[0] = _latest
        for hook in _hooks:
            _run(hook)
        _run(_tell_owners)      # last, or the hooks would discard the objects that owners create
    return mark[0]


cdef void _run(object hook) noexcept:
    hook()      # `noexcept` prints an exception, so the remaining hooks still run


cpdef after_fork_in_child(object hook):
    """Register `hook` to run in each forked child, before any other code of this library.

    The hook must not release the GIL, or other threads of the child would see half-reset state.
    """
    _hooks.append(hook)


def _tell_owners():
    for each in list(_owners):
        owner = each()
        if owner is not None:
            owner._after_fork()


cpdef notify_after_fork(object owner):
    """Call `owner._after_fork()` in each forked child, for as long as `owner` lives.

    That method must not release the GIL; see `after_fork_in_child`.
    """
    _owners.add(ref(owner, _owners.discard))


def register_at_fork(**hooks):
    """`os.register_at_fork`, on systems that can fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(**hooks)


register_at_fork(after_in_child=generation)


# C code can fork without notifying Python. If a thread is waiting for the GIL at that moment,
# CPython hangs in the child. So background threads enclose their work in `block_forks` and
# `allow_forks`, and a fork waits until no thread is between the calls. Line tracing is off where
# a mutex is held, because a trace function needs the GIL.

cdef rl_rwlock _awake               # read-locked by working threads, write-locked by a fork
cdef bint _asleep = False           # the fork in progress holds the write lock on `_awake`
rl_rwlock_init(&_awake)
cdef unsigned long _python_forker = 0   # the thread in `os.fork`, which resets the child's GIL


def _before_fork():
    global _python_forker
    _python_forker = PyThread_get_thread_ident()


def _after_fork():
    global _python_forker
    _python_forker = 0


register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork)


@cython.linetrace(False)
cdef void block_forks() noexcept nogil:
    """Make forks by C code wait until `allow_forks`. Call this before acquiring the GIL."""
    rl_rwlock_read(&_awake)


@cython.linetrace(False)
cdef void allow_forks() noexcept nogil:
    """End the section that `block_forks` began, so that C code may fork again."""
    rl_rwlock_end_read(&_awake)


@cython.linetrace(False)
cdef void _prepare() noexcept nogil:
    _wait_until_all_sleep()
    openssl.before_fork()       # last, because background threads may need OpenSSL to finish


@cython.linetrace(False)
cdef void _wait_until_all_sleep() noexcept nogil:
    global _asleep
    cdef int64_t until
    cdef void* state = NULL
    _asleep = rl_rwlock_try_write(&_awake)
    if _asleep or _python_forker == PyThread_get_thread_ident():
        return
    # Release the GIL: a background thread may need it, and uWSGI's master never releases it.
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
