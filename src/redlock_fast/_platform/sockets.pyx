"""Non-blocking sockets, and the poller that waits for them."""

cimport cython
from libc.stdint cimport uint16_t, uint32_t
from libc.string cimport memcpy, memset

# Importing `socket` also initialises Winsock.
from socket import AF_INET, AF_INET6

cdef extern from "system.h" nogil:
    const bint RL_POLLER_SELECTABLE
    void rl_poller_init(rl_poller*)
    int rl_poller_open(rl_poller*, bint)
    void rl_poller_close(rl_poller*)
    void rl_poller_close_in_child(rl_poller*)
    void rl_poller_add(rl_poller*, int, uint64_t)
    void rl_poller_change(rl_poller*, int, uint64_t, bint)
    void rl_poller_remove(rl_poller*, int)
    int rl_poller_wait(rl_poller*, Ready*, int, int, bint)
    bint rl_poller_peek(rl_poller*, int)
    void rl_poller_wake(rl_poller*)
    void rl_poller_alarm(rl_poller*, int64_t)

    const int RL_IN_PROGRESS
    int rl_socket(int family)       # non-blocking, and not inherited by other programs
    void rl_tune_tcp(int fd)

    # The same on every system.
    const int AF_UNIX
    ctypedef unsigned int socklen_t
    struct sockaddr:
        pass
    struct sockaddr_storage:
        uint16_t ss_family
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
    struct sockaddr_un:
        char* sun_path      # an array, whose size differs
    int connect(int, const sockaddr*, socklen_t)
    int getsockname(int, sockaddr*, socklen_t*)
    uint16_t htons(uint16_t)
    uint16_t ntohs(uint16_t)
    uint32_t htonl(uint32_t)
    int inet_pton(int, const char*, void*)
    const char* inet_ntop(int, const void*, char*, socklen_t)

# Is `Poller.fd` readable whenever the poller has events? True for epoll only.
SELECTABLE = RL_POLLER_SELECTABLE


@cython.linetrace(False)     # with the reactor's mutex held
@cython.final
cdef class Poller:
    """Waits for up to 1024 sockets, a wake-up and an alarm. Level-triggered.

    Each socket has a name, a number above 1. Remove a socket before closing it: it may stay open in
    a forked child. Do not close the poller while another thread uses it.
    """

    def __cinit__(self):
        rl_poller_init(&self.state)
        self.fd = -1

    def __dealloc__(self):
        self.close()

    cdef int open(self, bint timed) except -1:
        """Create the descriptors; `timed`: `alarm` will be used."""
        cdef int error = rl_poller_open(&self.state, timed)
        if error:
            self.close()
            raise OSError(error, error_text(error))
        self.timed = timed
        self.fd = self.state.fd
        return 0

    cdef void close(self) noexcept nogil:
        self.fd = -1
        rl_poller_close(&self.state)

    cdef void close_in_child(self) noexcept nogil:
        """Close the inherited descriptors without affecting the parent."""
        self.fd = -1
        rl_poller_close_in_child(&self.state)

    cdef void add(self, int fd, uint64_t name) noexcept nogil:
        """Report once when this socket's connect has succeeded or failed."""
        rl_poller_add(&self.state, fd, name)

    cdef void change(self, int fd, uint64_t name, bint writable) noexcept nogil:
        """Report when a connected socket can be read; `writable`: or written."""
        rl_poller_change(&self.state, fd, name, writable)

    cdef void remove(self, int fd) noexcept nogil:
        rl_poller_remove(&self.state, fd)

    cdef int wait(self, Ready* ready, int most, int ms, bint reset) noexcept nogil:
        """Wait up to `ms` for events, and return their count; -1: interrupted or closed.

        Args:
            reset: consume a wake-up; otherwise it is left for the thread that it is meant for.
        """
        return rl_poller_wait(&self.state, ready, most, ms, reset)

    cdef bint peek(self, int ms) noexcept nogil:
        """Wait up to `ms` for an event, and leave it for `wait`. Returns whether there is one."""
        return rl_poller_peek(&self.state, ms)

    cdef void wake(self) noexcept nogil:
        """End the current or the next wait."""
        rl_poller_wake(&self.state)

    cdef void alarm(self, int64_t at) noexcept nogil:
        """End waits at that time, unless an earlier alarm is set."""
        rl_poller_alarm(&self.state, at)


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
    cdef int error = 0
    cdef int fd = rl_socket(to.ss_family)
    if fd >= 0 and to.ss_family != AF_UNIX:
        rl_tune_tcp(fd)
    if fd < 0 or connect(fd, <sockaddr*> &to, size) != 0:
        error = last_error()
    if error and error != RL_IN_PROGRESS:
        if fd >= 0:
            close_socket(fd)
        raise OSError(error, error_text(error))
    return fd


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
