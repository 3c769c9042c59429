from libc.stdint cimport int64_t

from redlock_fast._locking.waiting.contender cimport Contender
from redlock_fast._locking.waiting.wait_queue cimport WaitQueue

cdef int64_t FOREVER

# A C call cannot allow a thread switch.
cpdef choose_locally(Contender caller, WaitQueue queue, int64_t now)
cpdef choose_behind(Contender caller, WaitQueue queue, int64_t now)
cpdef choose_at_head(Contender caller, WaitQueue queue, bint uses_queue, bint is_held, int64_t now)
cpdef bint awaits_queue(Contender caller, WaitQueue queue) except -1
cpdef int64_t early_attempt_ns(Contender caller, WaitQueue queue) except? -1
