"""Native threads, and the lock of a client."""

import os
from weakref import ref

cimport cython
from cpython.pythread cimport PyThread_get_thread_ident
from libc.errno cimport errno
from posix.time cimport timespec
from posix.unistd cimport getpid

from redlock_fast._platform.clock cimport clock_ns, monotonic
from redlock_fast._platform.forks cimport after_fork_in_child

cdef extern from "<pthread.h>" nogil:
    int pthread_create(pthread_t*, void*, void* (*)(void*) noexcept nogil, void*)
    int pthread_join(pthread_t, void**)
    int pthread_mutex_init(pthread_mutex_t*, void*)
    int pthread_mutex_destroy(pthread_mutex_t*)
    int pthread_mutex_trylock(pthread_mutex_t*)
    int pthread_mutex_clocklock(pthread_mutex_t*, int, const timespec*)
    int pthread_mutex_unlock(pthread_mutex_t*)

cdef extern from "<signal.h>" nogil:
    ctypedef struct sigset_t:
        pass
    int SIG_SETMASK
    int sigfillset(sigset_t*)
    int pthread_sigmask(int, const sigset_t*, sigset_t*)

cdef extern from "<sys/syscall.h>" nogil:
    long SYS_gettid, SYS_tgkill
    long syscall(long, ...)

cdef extern from "<semaphore.h>" nogil:
    int sem_clockwait(sem_t*, int, const timespec*)

cdef extern from "<time.h>" nogil:
    int CLOCK_MONOTONIC
    int CLOCK_BOOTTIME
    int clock_gettime(int, timespec*)
    int nanosleep(const timespec*, timespec*)

cdef list _held_by_forks = []       # weak references to locks that a fork takes
cdef list _taken = []               # those that it has

# The parent's are of no use. The owners then make new ones.
after_fork_in_child(_held_by_forks.clear)
after_fork_in_child(_taken.clear)

# The owner is a thread that has no interpreter.
cdef unsigned long NATIVE = <unsigned long> -1
# A fork waits so long for threads that are inside OpenSSL.
cdef int64_t FORK_NS = 500_000_000


@cython.final
cdef class ClientLock:
    """Guards all that the threads of a client share. It knows its owner.

    A thread that waits for it gives up the GIL. It is not re-entrant: a signal handler or a
    finalizer that comes in while its thread has the lock finds out by `is_mine`.

    Args:
        forks_wait: the thread that has it may be inside OpenSSL, which has locks of the whole
            process. A child would inherit them as they are, so a fork takes this lock before.
    """

    def __cinit__(self, bint forks_wait):
        pthread_mutex_init(&self.mutex, NULL)
        self.forks_wait = forks_wait
        if forks_wait:
            _held_by_forks.append(ref(self, _lock_is_gone))

    def __dealloc__(self):
        pthread_mutex_destroy(&self.mutex)

    cdef bint is_mine(self) noexcept:
        """Has this thread the lock?"""
        return self.owner == <unsigned long> PyThread_get_thread_ident()

    cdef bint take(self, int64_t limit_ns) noexcept:
        """Take the lock, which this thread must not have. False: another one has had it so long."""
        cdef timespec until
        cdef int err = pthread_mutex_trylock(&self.mutex)
        if err:
            until = monotonic(limit_ns)
        while err:
            with nogil:
                err = pthread_mutex_clocklock(&self.mutex, CLOCK_MONOTONIC, &until)
                if err == 0 and not self.forks_wait:
                    pthread_mutex_unlock(&self.mutex)
            if err:
                return False
            if self.forks_wait:
                break
            # Never with the lock and without the GIL: C code may keep that for long, and the
            # standby needs the lock.
            err = pthread_mutex_trylock(&self.mutex)
        self.owner = PyThread_get_thread_ident()
        return True

    @cython.linetrace(False)
    cdef bint take_natively(self, int64_t limit_ns) noexcept nogil:
        """The same for a thread that has no interpreter."""
        cdef timespec until = monotonic(limit_ns)
        if pthread_mutex_clocklock(&self.mutex, CLOCK_MONOTONIC, &until):
            return False
        self.owner = NATIVE
        return True

    @cython.linetrace(False)
    cdef void give(self) noexcept nogil:
        """Let the next thread have it."""
        self.owner = 0
        pthread_mutex_unlock(&self.mutex)


def _lock_is_gone(each):
    if each in _held_by_forks:      # not a parent's
        _held_by_forks.remove(each)


def _before_fork():
    cdef ClientLock lock
    for each in list(_held_by_forks):
        lock = each()
        # (It is mine where a signal handler forks that came in while this thread was inside.)
        if lock is not None and not lock.is_mine() and lock.take(FORK_NS):
            _taken.append(lock)


def _after_fork_in_parent():
    cdef ClientLock lock
    for lock in list(_taken):
        if lock.is_mine():      # not of another thread that forks
            _taken.remove(lock)
            lock.give()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent)


cpdef bint thread_exists(int tid) noexcept:
    """Does the system still know this thread of ours?"""
    return syscall(SYS_tgkill, getpid(), tid, 0) == 0


cdef int start_thread(
    pthread_t* thread, void* (*work)(void*) noexcept nogil, void* argument
) noexcept:
    """Start a thread that has no interpreter, and gets no signals. Returns 0, or why not (errno).

    (A signal that it got would interrupt no wait of the main thread, which runs Python's handlers.)
    """
    cdef sigset_t every, before
    cdef int err
    sigfillset(&every)
    pthread_sigmask(SIG_SETMASK, &every, &before)
    err = pthread_create(thread, NULL, work, argument)
    pthread_sigmask(SIG_SETMASK, &before, NULL)
    return err


cdef void join_thread(pthread_t thread, int tid) noexcept:
    """Wait for the end of such a thread, until the system does not know it any more."""
    pthread_join(thread, NULL)
    while thread_exists(tid):
        nap(50_000)


cdef int this_tid() noexcept nogil:
    """The system's number of this thread."""
    return syscall(SYS_gettid)


cpdef let_others_run(Py_ssize_t i):
    """Called for each item of a batch: compiled loops keep the GIL, and a batch may be long."""
    if i % 4096 == 4095:
        with nogil:
            sched_yield()


cdef int park(sem_t* sem, int64_t until) noexcept nogil:
    """Wait for a post, also for one that came before. Returns 0, or errno: ETIMEDOUT at `until` on
    our clock, or EINTR.
    """
    cdef timespec ts = monotonic(until - clock_ns())
    if sem_clockwait(sem, CLOCK_MONOTONIC, &ts) == 0:
        return 0
    return errno


cdef void nap(int64_t ns) noexcept nogil:
    """Sleep for less than a second."""
    cdef timespec pause = timespec(0, ns)
    nanosleep(&pause, NULL)
