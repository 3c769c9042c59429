from libc.stdint cimport int64_t

# Mutexes and semaphores own nothing but their memory, and are never destroyed: in a forked child,
# destroying one would wait for threads of the parent.
cdef extern from "system.h" nogil:
    ctypedef struct Mutex "rl_mutex":
        pass
    void mutex_init "rl_mutex_init"(Mutex*)
    void mutex_lock "rl_mutex_lock"(Mutex*)
    void mutex_unlock "rl_mutex_unlock"(Mutex*)

    ctypedef struct Semaphore "rl_semaphore":
        pass
    void semaphore_init "rl_semaphore_init"(Semaphore*, int count)
    void semaphore_post "rl_semaphore_post"(Semaphore*)
    bint semaphore_try "rl_semaphore_try"(Semaphore*)
    # False: `clock_ns` has reached `until`, or (with glibc only) a signal has arrived.
    bint semaphore_wait "rl_semaphore_wait"(Semaphore*, int64_t until)

    # A thread without an interpreter state. It receives no signals.
    ctypedef struct NativeThread "rl_thread":
        pass
    bint thread_start "rl_thread_start"(NativeThread*, void (*)(void*) noexcept nogil, void*)
    void thread_join "rl_thread_join"(NativeThread*)
    # Linux lists a thread briefly after it exits, which would make `os.fork` warn. These two
    # functions let a caller wait until the thread is gone. On other systems they return 0.
    int thread_id "rl_thread_id"()
    bint thread_exists "rl_thread_exists"(int id)

    void yield_cpu "rl_yield"()

cdef class ClientLock:
    cdef object __weakref__
    cdef Semaphore free         # not a mutex, which has no timed wait on most systems
    cdef Semaphore lent         # available to the native renewer between `lend` and `reclaim`
    cdef unsigned long owner    # the identifier of the thread that holds the lock; 0: none
    cdef bint calls_ssl         # the owner is inside `ssl`; always true with the TLS fallback

    cdef bint is_mine(self) noexcept
    cdef bint take(self, int64_t limit_ns) noexcept
    cdef bint _wait(self, int64_t left_ns) noexcept
    cdef bint take_natively(self, int64_t limit_ns) noexcept nogil
    cdef void give_natively(self) noexcept nogil
    cdef void give(self) noexcept nogil
    cdef void lend(self) noexcept
    cdef void reclaim(self) noexcept
    cdef void forget_waiters(self) noexcept

cpdef let_others_run(Py_ssize_t i)
