from libc.stdint cimport int64_t, uint32_t, uint64_t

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

cdef int open_socket(tuple place) except -1
cdef int connect_error(int fd) noexcept nogil
cdef void reset_on_close(int fd) noexcept nogil
cdef str local_address(int fd)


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
