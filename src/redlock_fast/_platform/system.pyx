"""What the core needs of the operating system, and all that differs between platforms: forks, the
clock, random numbers, sockets, waiting for them.

`generation()` is another number in a forked child than in its parent. What belongs to a process (a
lock, a round, a connection) keeps the number it was made under, and compares.

Python's own hooks do not run when C code forks: uWSGI, a program that embeds Python, `ctypes`. So
the number stands in a page that the kernel wipes in the child (`MADV_WIPEONFORK`), and each call
into the client reads it, which costs a nanosecond or two. The first read after a fork runs the
hooks; after `os.fork` that is at once.
"""

import os
from time import time_ns
from weakref import ref

cimport cython
from cpython.pythread cimport PyThread_get_thread_ident
from libc.errno cimport EINPROGRESS, errno
from libc.stdint cimport int64_t, uint16_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset
from posix.time cimport timespec
from posix.unistd cimport close as close_fd
from posix.unistd cimport getpid, read, write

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

cdef extern from "<sys/epoll.h>" nogil:
    int EPOLLIN, EPOLLONESHOT, EPOLL_CLOEXEC
    int EPOLL_CTL_ADD, EPOLL_CTL_DEL, EPOLL_CTL_MOD
    int epoll_create1(int)
    int epoll_ctl(int, int, int, Ready*)
    int epoll_wait(int, Ready*, int, int)

cdef extern from "<sys/eventfd.h>" nogil:
    int EFD_NONBLOCK, EFD_CLOEXEC
    int eventfd(unsigned int, int)

cdef extern from "<sys/timerfd.h>" nogil:
    int TFD_NONBLOCK, TFD_CLOEXEC, TFD_TIMER_ABSTIME
    struct itimerspec:
        timespec it_interval
        timespec it_value
    int timerfd_create(int, int)
    int timerfd_settime(int, int, const itimerspec*, itimerspec*)

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_rwlock_t:
        pass
    int pthread_rwlock_init(pthread_rwlock_t*, void*)
    int pthread_rwlock_rdlock(pthread_rwlock_t*)
    int pthread_rwlock_trywrlock(pthread_rwlock_t*)
    int pthread_rwlock_clockwrlock(pthread_rwlock_t*, int, const timespec*)
    int pthread_rwlock_unlock(pthread_rwlock_t*)
    int pthread_create(pthread_t*, void*, void* (*)(void*) noexcept nogil, void*)
    int pthread_join(pthread_t, void**)
    int pthread_mutex_init(pthread_mutex_t*, void*)
    int pthread_mutex_destroy(pthread_mutex_t*)
    int pthread_mutex_trylock(pthread_mutex_t*)
    int pthread_mutex_clocklock(pthread_mutex_t*, int, const timespec*)
    int pthread_mutex_unlock(pthread_mutex_t*)
    int pthread_atfork(
        void (*)() noexcept nogil, void (*)() noexcept nogil, void (*)() noexcept nogil
    )

cdef extern from "<signal.h>" nogil:
    ctypedef struct sigset_t:
        pass
    int SIG_SETMASK
    int sigfillset(sigset_t*)
    int pthread_sigmask(int, const sigset_t*, sigset_t*)

cdef extern from "<sys/syscall.h>" nogil:
    long SYS_gettid, SYS_tgkill
    long syscall(long, ...)

cdef extern from "<sys/mman.h>" nogil:
    int PROT_READ, PROT_WRITE, MAP_PRIVATE, MAP_ANONYMOUS, MADV_WIPEONFORK
    void* MAP_FAILED
    void* mmap(void*, size_t, int, int, int, long)
    int madvise(void*, size_t, int)

cdef extern from "<semaphore.h>" nogil:
    int sem_clockwait(sem_t*, int, const timespec*)

cdef extern from "<sys/random.h>" nogil:
    ssize_t getrandom(void*, size_t, unsigned int)

cdef extern from "<time.h>" nogil:
    int CLOCK_MONOTONIC
    int CLOCK_BOOTTIME
    int clock_gettime(int, timespec*)
    int nanosleep(const timespec*, timespec*)

cdef extern from "<sys/socket.h>" nogil:
    int AF_INET, AF_INET6, AF_UNIX, SOCK_STREAM, SOCK_NONBLOCK, SOCK_CLOEXEC
    int SOL_SOCKET, SO_KEEPALIVE, SO_ERROR, SO_LINGER
    struct linger:
        int l_onoff
        int l_linger
    ctypedef unsigned int socklen_t
    struct sockaddr:
        pass
    struct sockaddr_storage:
        uint16_t ss_family
    int c_socket "socket"(int, int, int)
    int c_connect "connect"(int, const sockaddr*, socklen_t)
    int getsockname(int, sockaddr*, socklen_t*)
    int getsockopt(int, int, int, void*, socklen_t*)
    int setsockopt(int, int, int, const void*, socklen_t)

cdef extern from "<netinet/in.h>" nogil:
    int IPPROTO_TCP
    struct in_addr:
        pass
    struct in6_addr:
        pass
    struct sockaddr_in:
        uint16_t sin_port
        in_addr sin_addr
    struct sockaddr_in6:
        uint16_t sin6_port
        uint32_t sin6_flowinfo
        in6_addr sin6_addr
        uint32_t sin6_scope_id
    uint16_t htons(uint16_t)
    uint16_t ntohs(uint16_t)
    uint32_t htonl(uint32_t)

cdef extern from "<netinet/tcp.h>" nogil:
    int TCP_NODELAY

cdef extern from "<arpa/inet.h>" nogil:
    int inet_pton(int, const char*, void*)
    const char* inet_ntop(int, const void*, char*, socklen_t)

cdef extern from "<sys/un.h>" nogil:
    struct sockaddr_un:
        char sun_path[108]

cdef enum:
    # Names of the poller's own descriptors.
    EVENT = 0
    TIMER = 1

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
            owner.after_fork()


cpdef tell_of_forks(object owner):
    """Have `owner.after_fork()` called in each forked child, as long as it lives; as above."""
    _owners.add(ref(owner, _owners.discard))


cdef list _held_by_forks = []       # weak references to locks that a fork takes
cdef list _taken = []               # those that it has

# The parent's are of no use. The owners then make new ones.
after_fork_in_child(_held_by_forks.clear)
after_fork_in_child(_taken.clear)
after_fork_in_child(_tell_owners)
os.register_at_fork(after_in_child=generation)


# -- the lock of a client --------------------------------------------------------------------------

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
            until = _monotonic(limit_ns)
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
        cdef timespec until = _monotonic(limit_ns)
        if pthread_mutex_clocklock(&self.mutex, CLOCK_MONOTONIC, &until):
            return False
        self.owner = NATIVE
        return True

    @cython.linetrace(False)
    cdef void give(self) noexcept nogil:
        """Let the next thread have it."""
        self.owner = 0
        pthread_mutex_unlock(&self.mutex)


@cython.linetrace(False)
cdef timespec _monotonic(int64_t after_ns) noexcept nogil:
    """A time of the clock that waits of the C library take: so long from now."""
    cdef timespec ts
    cdef int64_t at
    clock_gettime(CLOCK_MONOTONIC, &ts)
    at = <int64_t> ts.tv_sec * 1_000_000_000 + ts.tv_nsec + max(after_ns, 0)
    ts.tv_sec = at // 1_000_000_000
    ts.tv_nsec = at % 1_000_000_000
    return ts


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
    until = _monotonic(1_000_000_000)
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


# -- clock, random numbers, waiting ----------------------------------------------------------------

cdef int64_t clock_ns() noexcept nogil:
    """Nanoseconds of a monotonic clock that runs through a suspend."""
    cdef timespec ts
    clock_gettime(CLOCK_BOOTTIME, &ts)
    return <int64_t> ts.tv_sec * 1_000_000_000 + ts.tv_nsec


cpdef int64_t now_ns() noexcept:
    """The clock of all deadlines, in whole nanoseconds (`CLOCK_BOOTTIME`)."""
    return clock_ns()


def wall_us():
    """The time of day in microseconds, for hints only: it may be set."""
    return time_ns() // 1000


cpdef let_others_run(Py_ssize_t i):
    """Called for each item of a batch: compiled loops keep the GIL, and a batch may be long."""
    if i % 4096 == 4095:
        with nogil:
            sched_yield()


def draw_tokens(int count):
    """`count` fresh tokens: 20 bytes from the operating system each, as 40 hex digits (bytes).

    Nothing is drawn ahead, so nothing can be shared with a forked child. `getrandom(2)` with the
    GIL kept: a pair costs one call, and `os.urandom` would hand the GIL over.
    """
    cdef list tokens = []
    cdef unsigned char raw[240]
    cdef char text[40]
    cdef const char* digits = b"0123456789abcdef"
    cdef int i, j, take
    while count > 0:
        take = min(count, 12)       # up to 256 bytes the call is never interrupted or short
        if getrandom(raw, take * 20, 0) != take * 20:
            raise OSError(errno, "getrandom failed")
        for i in range(take):
            for j in range(20):
                text[2 * j] = digits[raw[20 * i + j] >> 4]
                text[2 * j + 1] = digits[raw[20 * i + j] & 15]
            tokens.append(text[:40])
        count -= take
    return tokens


def draw_jitter():
    """A fresh number from [0, 1), from the operating system.

    So there is no state that the user's `random` could share, or a forked child inherit. In C, as
    the core calls it half way through a change, where no signal handler may run.
    """
    cdef uint64_t raw
    if getrandom(&raw, sizeof(raw), 0) != sizeof(raw):
        raise OSError(errno, "getrandom failed")
    return (raw >> 11) / <double> (1 << 53)


cdef int park(sem_t* sem, int64_t until) noexcept nogil:
    """Wait for a post, also for one that came before. Returns 0, or errno: ETIMEDOUT at `until` on
    our clock, or EINTR.
    """
    cdef timespec ts = _monotonic(until - clock_ns())
    if sem_clockwait(sem, CLOCK_MONOTONIC, &ts) == 0:
        return 0
    return errno


cdef void nap(int64_t ns) noexcept nogil:
    """Sleep for less than a second."""
    cdef timespec pause = timespec(0, ns)
    nanosleep(&pause, NULL)


# -- waiting for sockets ---------------------------------------------------------------------------

cdef int64_t NEVER = 0x7FFFFFFFFFFFFFFF


@cython.linetrace(False)     # with the reactor's mutex held
@cython.final
cdef class Poller:
    """Waits for many sockets behind one descriptor (epoll), for which an event loop can wait, too.

    Sockets have names, numbers above 1. One is removed before it is closed: in a forked child it
    may live on. A child closes what it has inherited, and changes nothing of it.
    """

    def __cinit__(self):
        self.fd = self.event_fd = self.timer_fd = -1
        self.alarm_ns = NEVER

    def __dealloc__(self):
        self.close()

    cdef int open(self, bint timed) except -1:
        """Make the descriptor; `timed`: `alarm` will be used."""
        self.timed = timed
        self.fd = epoll_create1(EPOLL_CLOEXEC)
        self.event_fd = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC)
        if timed:
            self.timer_fd = timerfd_create(CLOCK_BOOTTIME, TFD_NONBLOCK | TFD_CLOEXEC)
        if (
            self.fd < 0 or self.event_fd < 0 or timed and self.timer_fd < 0
            or _watch(self.fd, EPOLL_CTL_ADD, self.event_fd, EPOLLIN, EVENT) != 0
            or timed and _watch(self.fd, EPOLL_CTL_ADD, self.timer_fd, EPOLLIN, TIMER) != 0
        ):
            error = OSError(errno, os.strerror(errno))
            self.close()
            raise error
        return 0

    cdef void close(self) noexcept nogil:
        cdef int i
        cdef int[3] fds = [self.fd, self.event_fd, self.timer_fd]
        for i in range(3):
            if fds[i] >= 0:
                close_fd(fds[i])
        self.fd = self.event_fd = self.timer_fd = -1
        self.alarm_ns = NEVER

    cdef void add(self, int fd, uint64_t name) noexcept nogil:
        """Tell once when this socket is connected, or cannot be."""
        _watch(self.fd, EPOLL_CTL_ADD, fd, EPOLLOUT | EPOLLONESHOT, name)

    cdef void change(self, int fd, uint64_t name, bint writable) noexcept nogil:
        """Tell of a connected socket when it can be read; `writable`: or written."""
        _watch(self.fd, EPOLL_CTL_MOD, fd, EPOLLIN | EPOLLOUT if writable else EPOLLIN, name)

    cdef void remove(self, int fd) noexcept nogil:
        """Tell nothing more of this socket."""
        _watch(self.fd, EPOLL_CTL_DEL, fd, 0, 0)

    cdef int wait(self, Ready* ready, int most, int ms) noexcept nogil:
        """Wait for sockets, `ms` at most. Returns how many there are; 0: none; -1 and errno."""
        cdef int i, count = epoll_wait(self.fd, ready, most, ms)
        cdef uint64_t word
        for i in range(count):
            if ready[i].data.u64 == EVENT:
                read(self.event_fd, &word, 8)
                ready[i].data.u64 = 0
            elif ready[i].data.u64 == TIMER:
                read(self.timer_fd, &word, 8)
                ready[i].data.u64 = 0
                self.alarm_ns = NEVER
        return count

    cdef void wake(self) noexcept nogil:
        """Have the descriptor readable now."""
        cdef uint64_t one = 1
        if self.event_fd >= 0:
            write(self.event_fd, &one, 8)

    cdef void alarm(self, int64_t at) noexcept nogil:
        """Have the descriptor readable from then on, at the latest."""
        cdef itimerspec spec
        if at >= self.alarm_ns:
            return
        self.alarm_ns = at
        memset(&spec, 0, sizeof(spec))
        spec.it_value.tv_sec = at // 1_000_000_000
        spec.it_value.tv_nsec = at % 1_000_000_000
        timerfd_settime(self.timer_fd, TFD_TIMER_ABSTIME, &spec, NULL)


@cython.linetrace(False)
cdef int _watch(int epoll_fd, int how, int fd, uint32_t events, uint64_t name) noexcept nogil:
    cdef Ready event
    event.events = events
    event.data.u64 = name
    return epoll_ctl(epoll_fd, how, fd, &event)


# -- sockets ---------------------------------------------------------------------------------------
# In C, where no signal handler can come in and the GIL is kept: nothing changes half way.

cdef socklen_t _pack(tuple place, sockaddr_storage* to) except 0:
    """A (family, sockaddr) pair of the `socket` module, as C has it; returns its size."""
    cdef sockaddr_in* four = <sockaddr_in*> to
    cdef sockaddr_in6* six = <sockaddr_in6*> to
    cdef sockaddr_un* path = <sockaddr_un*> to
    cdef int family = place[0]
    cdef bytes text
    memset(to, 0, sizeof(sockaddr_storage))
    to.ss_family = family
    if family == AF_UNIX:
        text = place[1]
        if len(text) >= <Py_ssize_t> sizeof(path.sun_path):
            raise OSError(0, "AF_UNIX path too long")
        memcpy(path.sun_path, <char*> text, len(text))
        return sizeof(sockaddr_un)
    text = place[1][0].partition("%")[0].encode()       # the scope is a number of its own
    if family == AF_INET:
        four.sin_port = htons(place[1][1])
        if inet_pton(family, text, &four.sin_addr) == 1:
            return sizeof(sockaddr_in)
    elif family == AF_INET6:
        six.sin6_port = htons(place[1][1])
        six.sin6_flowinfo = htonl(place[1][2]) if len(place[1]) > 2 else 0
        six.sin6_scope_id = place[1][3] if len(place[1]) > 3 else 0
        if inet_pton(family, text, &six.sin6_addr) == 1:
            return sizeof(sockaddr_in6)
    raise OSError(0, f"not an address: {place[1]!r}")


cdef int open_socket(tuple place) except -1:
    """Begin a non-blocking connection to a place, a (family, sockaddr) pair. Returns a descriptor.

    Raises:
        OSError: also when the connect has failed at once.
    """
    cdef sockaddr_storage to
    cdef socklen_t size = _pack(place, &to)
    cdef int on = 1, err = 0
    cdef int fd = c_socket(to.ss_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0)
    if fd < 0:
        raise OSError(errno, os.strerror(errno))
    if to.ss_family != AF_UNIX:
        setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof(on))
        setsockopt(fd, SOL_SOCKET, SO_KEEPALIVE, &on, sizeof(on))
    if c_connect(fd, <sockaddr*> &to, size) != 0:
        err = errno
    if err and err != EINPROGRESS:
        close_fd(fd)
        raise OSError(err, os.strerror(err))
    return fd


cdef int connect_error(int fd) noexcept nogil:
    """Why a connect that has come to an end failed, as errno; 0: it is connected."""
    cdef int err = 0
    cdef socklen_t size = sizeof(err)
    return err if getsockopt(fd, SOL_SOCKET, SO_ERROR, &err, &size) == 0 else errno


@cython.linetrace(False)
cdef void reset_on_close(int fd) noexcept nogil:
    """Have what is in flight discarded when the socket is closed (RST)."""
    cdef linger hard = linger(1, 0)
    setsockopt(fd, SOL_SOCKET, SO_LINGER, &hard, sizeof(hard))


cdef str local_address(int fd):
    """Our own address on a connection, as the server sees it; "" for a UNIX socket."""
    cdef sockaddr_storage own
    cdef socklen_t size = sizeof(own)
    cdef sockaddr_in* four = <sockaddr_in*> &own
    cdef sockaddr_in6* six = <sockaddr_in6*> &own
    cdef char text[64]
    if getsockname(fd, <sockaddr*> &own, &size) != 0:
        return ""
    if own.ss_family == AF_INET:
        inet_ntop(AF_INET, &four.sin_addr, text, sizeof(text))
        return f"{text.decode()}:{ntohs(four.sin_port)}"
    if own.ss_family == AF_INET6:
        inet_ntop(AF_INET6, &six.sin6_addr, text, sizeof(text))
        return f"[{text.decode()}]:{ntohs(six.sin6_port)}"
    return ""
