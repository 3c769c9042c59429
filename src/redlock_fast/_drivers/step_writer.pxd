from libc.stdint cimport int64_t

from redlock_fast._platform.clock cimport now_ns

cdef int64_t _POLL_NS, _STAY_NS, _until_ns

cpdef wake_writer()
