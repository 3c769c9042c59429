from libc.stdint cimport int64_t

cdef int64_t* mark

cpdef int64_t generation() noexcept
cpdef after_fork_in_child(object hook)
cpdef close_in_child(object owner)
cdef void block_forks() noexcept nogil
cdef void allow_forks() noexcept nogil
cdef void begin_native_step() noexcept nogil
cdef void end_native_step() noexcept nogil


cdef inline int64_t process_now() noexcept:
    """Return `generation()`. Inlined, because each client call needs it about ten times."""
    return mark[0] if mark[0] else generation()


cdef inline int check_process(int64_t process) except -1:
    """Raise RuntimeError in a child that was forked since `process_now` returned `process`."""
    if process_now() != process:
        raise RuntimeError("this process was forked in the middle of the call")
    return 0
