# C types of pool.py, which is compiled so that `submit` cannot be interrupted.

cdef class Workers:
    cdef int max_threads
    cdef readonly int running
    cdef int max_per_key
    cdef dict waiting
    cdef list busy

    cpdef submit(self, object job, object key=*)
    cdef bint own
