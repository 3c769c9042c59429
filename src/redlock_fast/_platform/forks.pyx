"""Fork detection.

`generation()` is another number in a forked child than in its parent. What belongs to a process (a
lock, a round, a connection) keeps the number it was made under, and compares.

Python's own hooks do not run when C code forks: uWSGI, a program that embeds Python, `ctypes`. So
the number stands in a page that the kernel wipes in the child (`MADV_WIPEONFORK`), and each call
into the client reads it, which costs a nanosecond or two. The first read after a fork runs the
hooks; after `os.fork` that is at once.
"""

import os
from weakref import ref

cimport cython
from posix.time cimport CLOCK_MONOTONIC, timespec

from redlock_fast._platform.clock cimport monotonic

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
    void* PyEval_SaveThread() noexcept nogil
    void PyEval_RestoreThread(void*) noexcept nogil

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_rwlock_t:
        pass
    int pthread_rwlock_init(pthread_rwlock_t*, void*)
    int pthread_rwlock_rdlock(pthread_rwlock_t*)
    int pthread_rwlock_trywrlock(pthread_rwlock_t*)
    int pthread_rwlock_clockwrlock(pthread_rwlock_t*, int, const timespec*)
    int pthread_rwlock_unlock(pthread_rwlock_t*)
    int pthread_atfork(
        void (*)() noexcept nogil, void (*)() noexcept nogil, void (*)() noexcept nogil
    )

cdef extern from "<sys/mman.h>" nogil:
    int PROT_READ, PROT_WRITE, MAP_PRIVATE, MAP_ANONYMOUS, MADV_WIPEONFORK
    void* MAP_FAILED
    void* mmap(void*, size_t, int, int, int, long)
    int madvise(void*, size_t, int)

cdef list _hooks = []
# Weak references. Not a WeakSet, which is Python code: a signal handler that raises in the middle
# of it would leave a child with its parent's connections.
cdef set _owners = set()
cdef int64_t _latest = 1
mark = <int64_t*> mmap(
    NULL, sizeof(int64_t), PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0
)
if <void*> mark == MAP_FAILED:
    raise MemoryError("no memory for the mark of a fork")
mark[0] = _latest


cdef void _wipe() noexcept nogil:
    mark[0] = 0


if madvise(mark, sizeof(int64_t), MADV_WIPEONFORK) != 0:
    # Linux before 4.14. This sees all forks but those by a bare `clone`.
    pthread_atfork(NULL, NULL, _wipe)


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


os.register_at_fork(after_in_child=generation)


# C code forks without a word to Python. If a thread waits for the GIL just then, CPython hangs in
# the child. So threads of ours that run Python code in the background call `stay_awake` before and
# `may_sleep` after, and a fork waits until all of them sleep.
# (Lines are not traced where a mutex is held: a trace function needs the GIL.)

cdef pthread_rwlock_t _awake        # threads that are awake read it, a fork writes
cdef bint _asleep = False           # ... and has it
pthread_rwlock_init(&_awake, NULL)


@cython.linetrace(False)
cdef void stay_awake() noexcept nogil:
    """This thread is about to need the GIL; not while C code forks."""
    pthread_rwlock_rdlock(&_awake)


@cython.linetrace(False)
cdef void may_sleep() noexcept nogil:
    """This thread needs the GIL no more for now."""
    pthread_rwlock_unlock(&_awake)


@cython.linetrace(False)
cdef void _prepare() noexcept nogil:
    """Wait until all threads sleep."""
    global _asleep
    cdef timespec until
    cdef void* state = NULL
    _asleep = pthread_rwlock_trywrlock(&_awake) == 0
    if _asleep:
        return
    # One may want the GIL, and uWSGI's master never lets go of it.
    if holds_gil():
        state = PyEval_SaveThread()
    until = monotonic(1_000_000_000)
    _asleep = pthread_rwlock_clockwrlock(&_awake, CLOCK_MONOTONIC, &until) == 0
    if state != NULL:
        PyEval_RestoreThread(state)


@cython.linetrace(False)
cdef void _in_parent() noexcept nogil:
    if _asleep:
        pthread_rwlock_unlock(&_awake)


cdef void _in_child() noexcept nogil:
    pthread_rwlock_init(&_awake, NULL)


pthread_atfork(_prepare, _in_parent, _in_child)
