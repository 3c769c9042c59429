# C types of key_repair.py, for speed only.

cimport cython
from libc.stdint cimport int64_t, uint32_t

from redlock_fast._protocol.round cimport Round

cdef class Healing:
    cdef Round extended
    cdef int item
    cdef uint32_t known
    cdef Round round
    cdef uint32_t planted
    cdef uint32_t refusing
    cdef uint32_t healed
    cdef uint32_t barred

    @cython.locals(granted=uint32_t, refused=uint32_t)
    cpdef uint32_t voters(self, uint32_t bits) except? 0xFFFFFFFF

    @cython.locals(bits=uint32_t, late=uint32_t)
    cpdef uint32_t missing(self, Round round, int item, int64_t now) except? 0xFFFFFFFF
    cpdef begin(self, Round round)
    cpdef uint32_t unsure(self) noexcept
