"""The lock of a client. threads.pxd also declares mutexes, semaphores and native threads."""

from weakref import ref

cimport cython
from cpython.pythread cimport PyThread_get_thread_ident

from redlock_fast._platform.clock cimport clock_ns
from redlock_fast._platform.forks cimport after_fork_in_child

from redlock_fast._platform.forks import register_at_fork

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
        semaphore_init(&self.free, 1)
        semaphore_init(&self.lent, 0)
        if forks_wait:
            _held_by_forks.append(ref(self, _lock_is_gone))

    cdef bint is_mine(self) noexcept:
        """Has this thread the lock?"""
        return self.owner != 0 and self.owner == <unsigned long> PyThread_get_thread_ident()

    cdef bint take(self, int64_t limit_ns) noexcept:
        """Take the lock, which this thread must not have. False: another one has had it so long."""
        if not (semaphore_try(&self.free) or limit_ns and self._wait(clock_ns() + limit_ns)):
            return False
        self.owner = PyThread_get_thread_ident()
        return True

    cdef bint _wait(self, int64_t until) noexcept:
        """Wait for the semaphore without the GIL. Returns whether this thread has it."""
        cdef bint taken, keeps
        while True:
            with nogil:
                taken = semaphore_wait(&self.free, until)
                # Do not wait for the GIL with the lock held: C code may keep the GIL for long, and
                # the native renewer needs the lock. But if each owner releases the GIL in `ssl`,
                # this thread might get the GIL only while the lock is taken.
                keeps = taken and self.calls_ssl
                if taken and not keeps:
                    semaphore_post(&self.free)
            if not taken and clock_ns() >= until:
                return False
            if keeps or semaphore_try(&self.free):
                return True

    @cython.linetrace(False)
    cdef bint take_natively(self, int64_t limit_ns) noexcept nogil:
        """The same for a thread that has no interpreter."""
        if not semaphore_wait(&self.free, clock_ns() + limit_ns):
            return semaphore_try(&self.lent)
        self.owner = NATIVE
        return True

    @cython.linetrace(False)
    cdef void give_natively(self) noexcept nogil:
        """Undo `take_natively`: release the lock, or return it to the owner that has lent it."""
        if self.owner == NATIVE:
            self.give()
        else:
            semaphore_post(&self.lent)

    @cython.linetrace(False)
    cdef void give(self) noexcept nogil:
        """Let the next thread have it."""
        self.owner = 0
        semaphore_post(&self.free)

    cdef void lend(self) noexcept:
        """Let the native renewer, and no other thread, use the lock until `reclaim`.

        For an owner that is about to release the GIL, which C code may then keep for long.
        """
        semaphore_post(&self.lent)

    cdef void reclaim(self) noexcept:
        """Undo `lend`. Waits with the GIL, because the native renewer needs none to finish."""
        while not semaphore_wait(&self.lent, clock_ns() + 1_000_000_000):
            pass

    cdef void forget_waiters(self) noexcept:
        """In a forked child: the threads that were waiting for it do not exist here."""
        semaphore_init(&self.free, self.owner == 0)
        semaphore_init(&self.lent, 1)   # a signal handler may have forked before `reclaim`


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


register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent)


cpdef let_others_run(Py_ssize_t i):
    """Called for each item of a batch: compiled loops keep the GIL, and a batch may be long."""
    if i % 4096 == 4095:
        with nogil:
            yield_cpu()
