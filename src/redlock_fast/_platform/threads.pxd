from libc.stdint cimport int64_t

cdef extern from "<semaphore.h>" nogil:
    ctypedef struct sem_t:
        pass
    int sem_init(sem_t*, int, unsigned int)
    int sem_destroy(sem_t*)
    int sem_post(sem_t*)
    int sem_wait(sem_t*)

cdef extern from "<sched.h>" nogil:
    int sched_yield()

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_mutex_t:
        pass
    ctypedef unsigned long pthread_t

cdef class ClientLock:
    cdef object __weakref__
    cdef pthread_mutex_t mutex
    cdef unsigned long owner    # the thread that has it; 0: none
    cdef bint forks_wait        # ... and may have given up the GIL

    cdef bint is_mine(self) noexcept
    cdef bint take(self, int64_t limit_ns) noexcept
    cdef bint take_natively(self, int64_t limit_ns) noexcept nogil
    cdef void give(self) noexcept nogil

cdef int park(sem_t* sem, int64_t until) noexcept nogil
cpdef let_others_run(Py_ssize_t i)
cdef void nap(int64_t ns) noexcept nogil
cdef int start_thread(
    pthread_t* thread, void* (*work)(void*) noexcept nogil, void* argument
) noexcept
cdef void join_thread(pthread_t thread, int tid) noexcept
cdef int this_tid() noexcept nogil
cpdef bint thread_exists(int tid) noexcept
