cdef class Taken:
    cdef readonly object last
    cdef object _losers, _taker
