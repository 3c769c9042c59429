# C types of fencing.py, for speed only.

from libc.stdint cimport int64_t

from redlock_fast._protocol.fleet cimport Fleet
from redlock_fast._protocol.round cimport Round, new_round, single_round
from redlock_fast._locking.hold cimport Hold

cdef class Fences:
    cdef object _clock
    cdef int64_t _highest

    cpdef Round ask(self, Round round)
    cpdef void give(self, Fleet fleet, Hold hold, Round round) except *
    cpdef int64_t _agreed(self, Fleet fleet, dict answers) except -1
