# C types of pool.py, so that nothing comes in the middle of `submit`.

cdef class Workers:
    cdef int most
    cdef int running
    cdef int most_per_key
    cdef dict waiting
    cdef list busy

    cpdef submit(self, object job, object key=*)
    cdef bint own
