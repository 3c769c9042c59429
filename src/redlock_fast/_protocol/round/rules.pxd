# The C types with which rules.py is compiled.

cimport cython
from libc.stdint cimport uint32_t

cdef int _UNDECIDED, _YES, _NO, _NO_QUORUM

cpdef int quorum(int n) noexcept
cpdef long long ns_of(long long ms) noexcept


@cython.locals(count=int)
cpdef bint is_quorum(uint32_t bits, int n) noexcept


@cython.locals(q=int)
cpdef int acquire_verdict(int yes, int no, int still_open, int n) noexcept


@cython.locals(q=int)
cpdef int holder_verdict(int yes, int no, int still_open, int n) noexcept


@cython.locals(share=double, whole=cython.longlong)
cpdef long long drift_ns(long long ttl_ns, double factor) noexcept
