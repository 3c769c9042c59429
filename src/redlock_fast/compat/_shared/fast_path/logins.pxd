from libc.stdint cimport int64_t

from redlock_fast._platform.clock cimport now_ns


cdef class PoolLogin:
    cdef object _pool
    cdef tuple _given, _login
    cdef int64_t _new_until_ns
