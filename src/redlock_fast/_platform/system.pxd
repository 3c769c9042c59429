# See system.pyx for the contract.

from libc.stdint cimport int64_t, uint32_t, uint64_t

cdef extern from "<semaphore.h>" nogil:
    ctypedef struct sem_t:
        pass
    int sem_init(sem_t*, int, unsigned int)
    int sem_destroy(sem_t*)
    int sem_post(sem_t*)
    int sem_wait(sem_t*)

cdef extern from "<sched.h>" nogil:
    int sched_yield()

cdef extern from "<sys/socket.h>" nogil:
    int MSG_DONTWAIT, MSG_NOSIGNAL
    ssize_t send(int, const void*, size_t, int)
    ssize_t recv(int, void*, size_t, int)

cdef extern from "<sys/epoll.h>" nogil:
    int EPOLLOUT
    ctypedef union epoll_data_t:
        uint64_t u64
    ctypedef struct Ready "struct epoll_event":    # what a `Poller` tells of
        uint32_t events
        epoll_data_t data

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_mutex_t:
        pass
    ctypedef unsigned long pthread_t

cdef int64_t* mark

cpdef int64_t generation() noexcept
cpdef after_fork_in_child(object hook)
cpdef tell_of_forks(object owner)

cdef class ClientLock:
    cdef object __weakref__
    cdef pthread_mutex_t mutex
    cdef unsigned long owner    # the thread that has it; 0: none
    cdef bint forks_wait        # ... and may have given up the GIL

    cdef bint is_mine(self) noexcept
    cdef bint take(self, int64_t limit_ns) noexcept
    cdef bint take_natively(self, int64_t limit_ns) noexcept nogil
    cdef void give(self) noexcept nogil

cdef class Poller:
    cdef readonly int fd        # -1: closed
    cdef int event_fd           # makes it readable,
    cdef int timer_fd           # ... and so does this, if it is `timed`
    cdef readonly bint timed
    cdef int64_t alarm_ns       # when

    cdef int open(self, bint timed) except -1
    cdef void close(self) noexcept nogil
    cdef void add(self, int fd, uint64_t name) noexcept nogil
    cdef void change(self, int fd, uint64_t name, bint writable) noexcept nogil
    cdef void remove(self, int fd) noexcept nogil
    cdef int wait(self, Ready* ready, int most, int ms) noexcept nogil
    cdef void wake(self) noexcept nogil
    cdef void alarm(self, int64_t at) noexcept nogil

cdef int64_t clock_ns() noexcept nogil
cpdef int64_t now_ns() noexcept
cdef int park(sem_t* sem, int64_t until) noexcept nogil
cpdef let_others_run(Py_ssize_t i)
cdef void nap(int64_t ns) noexcept nogil
cdef void stay_awake() noexcept nogil
cdef void may_sleep() noexcept nogil
cdef int start_thread(
    pthread_t* thread, void* (*work)(void*) noexcept nogil, void* argument
) noexcept
cdef void join_thread(pthread_t thread, int tid) noexcept
cdef int this_tid() noexcept nogil
cpdef bint thread_exists(int tid) noexcept
cdef int open_socket(tuple place) except -1
cdef int connect_error(int fd) noexcept nogil
cdef void reset_on_close(int fd) noexcept nogil
cdef str local_address(int fd)


cdef inline int64_t process_now() noexcept:
    """`generation()`, in line: each call of a client reads it some ten times."""
    return mark[0] if mark[0] else generation()


cdef inline uint64_t name_of(Ready* ready) noexcept nogil:
    """What the socket was called when it was added; 0: none, the poller itself was woken."""
    return ready.data.u64


cdef inline bint is_readable(Ready* ready) noexcept nogil:
    """Is there something to read, or an end?"""
    return ready.events & ~EPOLLOUT != 0


cdef inline bint is_writable(Ready* ready) noexcept nogil:
    """Does the socket take more?"""
    return ready.events & EPOLLOUT != 0


cdef inline ssize_t send_now(int fd, const char* p, size_t n) noexcept nogil:
    """Send what the socket takes without waiting; -1 and errno if it takes nothing."""
    return send(fd, p, n, MSG_DONTWAIT | MSG_NOSIGNAL)


cdef inline ssize_t receive_now(int fd, char* p, size_t n) noexcept nogil:
    """Read what is there; 0 at the end, -1 and errno if there is nothing."""
    return recv(fd, p, n, MSG_DONTWAIT)
