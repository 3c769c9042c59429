from libc.stdint cimport int64_t


cdef class Timeouts:
    cdef readonly int64_t slow_ns
    cdef readonly int64_t connect_ns
    cdef readonly int64_t patience_ns
    cdef readonly int64_t step_ns
    cdef readonly bint per_step
    cdef readonly bint per_round
    cdef public bint has_connect_timeout
