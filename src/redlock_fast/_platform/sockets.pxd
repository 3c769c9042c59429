from libc.stdint cimport int64_t, uint64_t

cdef extern from "system.h" nogil:
    # Error codes are errno values, or those of Winsock.
    const int WOULD_BLOCK "RL_WOULD_BLOCK"
    const int INTERRUPTED "RL_INTERRUPTED"
    int last_error "rl_last_error"()

    # Non-blocking send and receive. Both return a count of bytes, or -1 and set `last_error`.
    Py_ssize_t send_now "rl_send"(int fd, const char* data, size_t size)
    Py_ssize_t receive_now "rl_receive"(int fd, char* data, size_t size)
    # Like `receive_now` for one byte, but that stays in the socket.
    Py_ssize_t peek_now "rl_peek"(int fd, char* byte)
    # The error code of a finished connect; 0: it succeeded.
    int connect_error "rl_connect_error"(int fd)
    # Make `close_socket` reset the connection (RST), discarding unsent bytes.
    void reset_on_close "rl_reset_on_close"(int fd)
    void close_socket "rl_close"(int fd)

    ctypedef struct Ready "rl_ready":       # an event of a `Poller`
        pass
    uint64_t name_of "rl_name_of"(Ready*)   # the socket's ID; 0: a wake-up or the alarm
    bint is_readable "rl_is_readable"(Ready*)       # data, end of file, or an error
    bint is_writable "rl_is_writable"(Ready*)

    # Waits for up to 1024 sockets, a wake-up and an alarm; level-triggered. Each socket has a name,
    # a number above 1. Remove a socket before closing it: it may stay open in a forked child. Do
    # not close the poller while another thread uses it.
    ctypedef struct Poller "rl_poller":
        int fd      # -1: closed
    void poller_init "rl_poller_init"(Poller*)
    # Returns 0, or an error code, after which the caller must close the poller. `timed`: enable
    # `poller_alarm`.
    int poller_open "rl_poller_open"(Poller*, bint timed)
    void poller_close "rl_poller_close"(Poller*)
    # Close the descriptors in a forked child, without affecting the parent.
    void poller_close_in_child "rl_poller_close_in_child"(Poller*)
    # Report once when the socket's connect has succeeded or failed.
    void poller_add "rl_poller_add"(Poller*, int fd, uint64_t name)
    # Watch a connected socket for input and, if `writable`, also for room to write.
    void poller_change "rl_poller_change"(Poller*, int fd, uint64_t name, bint writable)
    void poller_remove "rl_poller_remove"(Poller*, int fd)
    # Returns the count of events; -1: interrupted or closed. `reset`: consume a wake-up.
    int poller_wait "rl_poller_wait"(Poller*, Ready* ready, int size, int ms, bint reset)
    # Wait for an event, and leave it for `poller_wait`. Returns whether there is one.
    bint poller_peek "rl_poller_peek"(Poller*, int ms)
    void poller_wake "rl_poller_wake"(Poller*)      # ends the current or the next wait
    # Wake the poller at `at_ns`, unless an earlier alarm is set.
    void poller_alarm "rl_poller_alarm"(Poller*, int64_t at_ns)

cdef extern from "system.h":
    str error_text "rl_error_text"(int error)

cdef int open_socket(tuple place) except -1
cdef str local_address(int fd)
