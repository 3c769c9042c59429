cdef object _package
