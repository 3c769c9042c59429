# C types of schedule.py, for speed only.

cimport cython
from libc.stdint cimport int64_t

from redlock_fast._locking.hold cimport Hold

cdef class Renewals:
    cdef public list young
    cdef public int64_t young_ns
    cdef public Py_ssize_t most
    cdef public list heap
    cdef public int64_t serial
    cdef public list taken
    cdef public list ends

    cpdef int64_t add(
        self, Hold lock, object holder, object tell, int64_t end_ns, int64_t now
    ) except -1

    cpdef _sift(self)

    @cython.locals(third=int64_t, left=int64_t, pause=int64_t, due=int64_t)
    cpdef int64_t put(self, Hold lock, int64_t now) except -1

    cpdef int64_t _push(self, Hold lock, int64_t due, int64_t early) except -1
