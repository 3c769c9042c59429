cdef class CallSite:
    cdef void* frame    # only compared
    cdef object code
    cdef int offset

cpdef CallSite call_site()
