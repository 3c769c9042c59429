from libc.stdint cimport int64_t
from posix.time cimport timespec

cdef int64_t clock_ns() noexcept nogil
cpdef int64_t now_ns() noexcept
cdef timespec monotonic(int64_t after_ns) noexcept nogil
