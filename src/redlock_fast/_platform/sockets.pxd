from libc.stdint cimport int64_t, uint64_t

cdef extern from "system.h" nogil:
    # Error codes are errno values, or those of Winsock.
    const int WOULD_BLOCK "RL_WOULD_BLOCK"
    const int INTERRUPTED "RL_INTERRUPTED"
    int last_error "rl_last_error"()

    # Neither blocks. Both return a count of bytes, or -1 and set `last_error`.
    Py_ssize_t send_now "rl_send"(int fd, const char* data, size_t size)
    Py_ssize_t receive_now "rl_receive"(int fd, char* data, size_t size)
    # The error code of a finished connect; 0: it succeeded.
    int connect_error "rl_connect_error"(int fd)
    # Make `close_socket` discard what is in flight (RST).
    void reset_on_close "rl_reset_on_close"(int fd)
    void close_socket "rl_close"(int fd)

    ctypedef struct Ready "rl_ready":       # an event of a `Poller`
        pass
    uint64_t name_of "rl_name_of"(Ready*)   # 0: a wake-up or the alarm
    bint is_readable "rl_is_readable"(Ready*)       # data, the end, or an error
    bint is_writable "rl_is_writable"(Ready*)

    ctypedef struct rl_poller:
        int fd

cdef extern from "system.h":
    str error_text "rl_error_text"(int error)

cdef class Poller:
    cdef rl_poller state
    cdef readonly int fd        # -1: closed
    cdef readonly bint timed

    cdef int open(self, bint timed) except -1
    cdef void close(self) noexcept nogil
    cdef void close_in_child(self) noexcept nogil
    cdef void add(self, int fd, uint64_t name) noexcept nogil
    cdef void change(self, int fd, uint64_t name, bint writable) noexcept nogil
    cdef void remove(self, int fd) noexcept nogil
    cdef int wait(self, Ready* ready, int most, int ms, bint reset) noexcept nogil
    cdef bint peek(self, int ms) noexcept nogil
    cdef void wake(self) noexcept nogil
    cdef void alarm(self, int64_t at) noexcept nogil

cdef int open_socket(tuple place) except -1
cdef str local_address(int fd)
