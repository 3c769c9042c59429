cdef class CallSite:
    cdef void* frame    # compared by address, never dereferenced
    cdef object code
    cdef int offset

cpdef CallSite call_site()
