cdef object _package
cdef set _forgotten
