# Keeps threads out of OpenSSL during a fork, and once the process is exiting.
#
# A child would inherit OpenSSL's process-wide locks while they are held. And OpenSSL frees its
# global state at exit, while daemon threads may still be reading their sockets.

from libc.stdint cimport int64_t
from libc.stdlib cimport atexit

from redlock_fast._platform.clock cimport clock_ns, nap

# Not from threads.pxd, whose module imports this one through `forks`.
cdef extern from "system.h" nogil:
    ctypedef struct rl_mutex:
        pass
    void rl_mutex_init(rl_mutex*)
    void rl_mutex_lock(rl_mutex*)
    void rl_mutex_unlock(rl_mutex*)
    unsigned long PyThread_get_thread_ident()
    bint Py_IsInitialized()
    void* PyGILState_GetThisThreadState()

# The longest wait of either side. A thread that is kept out may hold the GIL, which another
# library's fork handler may need.
cdef int64_t MAX_WAIT_NS = 1_000_000_000
cdef int64_t POLL_NS = 50_000

cdef rl_mutex _mutex                # guards the following
cdef int _inside = 0                # threads between `_enter` and `_leave`
cdef int _forks = 0                 # in progress
cdef int64_t _forks_end_ns = 0      # from then on they keep no thread out
cdef unsigned long _exiting_thread = 0
rl_mutex_init(&_mutex)


cdef bint _start_guard() noexcept:
    """Exit handlers run in reverse order, so OpenSSL must have registered its own."""
    return atexit(_before_exit) == 0


cdef bint _enter() noexcept nogil:
    """Wait for a fork to end; `_leave` must follow. False: OpenSSL must not be called any more."""
    global _inside
    rl_mutex_lock(&_mutex)
    while _forks and clock_ns() < _forks_end_ns:
        _pause()
    cdef bint may_enter = not _exiting_thread or _may_run_python()
    _inside += may_enter
    rl_mutex_unlock(&_mutex)
    return may_enter


cdef bint _may_run_python() noexcept nogil:
    """During the exit: can this thread still call `ssl`, which would be no safer?

    A program that embeds Python may finalize it in an exit handler, which waits for its threads.
    """
    if _exiting_thread == PyThread_get_thread_ident():
        return True
    return Py_IsInitialized() and PyGILState_GetThisThreadState() != NULL


cdef void _leave() noexcept nogil:
    global _inside
    rl_mutex_lock(&_mutex)
    _inside -= 1
    rl_mutex_unlock(&_mutex)


cdef void _pause() noexcept nogil:
    rl_mutex_unlock(&_mutex)
    nap(POLL_NS)
    rl_mutex_lock(&_mutex)


cdef void _wait_until_all_have_left() noexcept nogil:
    cdef int64_t until = clock_ns() + MAX_WAIT_NS
    while _inside and clock_ns() < until:
        _pause()


cdef void before_fork() noexcept nogil:
    """Wait for the threads inside OpenSSL, and keep others out until `after_fork`."""
    global _forks, _forks_end_ns
    rl_mutex_lock(&_mutex)
    _forks += 1
    _forks_end_ns = clock_ns() + MAX_WAIT_NS
    _wait_until_all_have_left()
    rl_mutex_unlock(&_mutex)


cdef void after_fork(bint in_child) noexcept nogil:
    global _forks, _inside
    if in_child:
        rl_mutex_init(&_mutex)
        _forks = _inside = 0
        return
    rl_mutex_lock(&_mutex)
    _forks -= 1
    rl_mutex_unlock(&_mutex)


cdef void _before_exit() noexcept nogil:
    global _exiting_thread
    rl_mutex_lock(&_mutex)
    _exiting_thread = PyThread_get_thread_ident()
    _wait_until_all_have_left()
    rl_mutex_unlock(&_mutex)
