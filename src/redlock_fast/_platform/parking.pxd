from libc.stdint cimport int64_t

from redlock_fast._platform.threads cimport Semaphore

cdef set own_threads    # the identifiers of the client's background threads

cpdef bint is_own_thread() except -1
cpdef object gevent_support()
cpdef object current_hub()
cdef object main_hub()
cpdef object caller_id()
cdef object thread_serial()

cdef class Parker:
    cdef object hub
    cdef Semaphore semaphore
    cdef object waiter          # a gevent `Waiter`, while a greenlet is parked
    cdef unsigned long thread   # the identifier of the parked greenlet's thread
    cdef bint permit

    cpdef park(self, int64_t timeout_ns)
    cdef park_in_crowd(self, int64_t tick_ns, int64_t until_ns, Semaphore* gil_places)
    cpdef unpark(self)
