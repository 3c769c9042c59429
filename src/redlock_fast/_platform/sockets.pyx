"""Non-blocking sockets, and the poller that waits for them."""

import os

cimport cython
from libc.errno cimport EINPROGRESS, errno
from libc.stdint cimport int64_t, uint16_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset
from posix.time cimport timespec
from posix.unistd cimport close as close_fd
from posix.unistd cimport read, write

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
