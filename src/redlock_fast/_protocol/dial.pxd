# One attempt to connect. See dial.pyx for the contract.

from libc.stdint cimport int64_t

cdef class Answer:
    cdef public bint done
    cdef public tuple places
    cdef public str host
    cdef public str username
    cdef public object password     # options.Secret, or None
    cdef public str outcome
    cdef public str cause

cdef class Dial:
    cdef readonly int64_t limit_ns      # when the connection has to be ready
    cdef readonly int64_t address_limit_ns      # when the time of the present address is over
    cdef list addresses                 # not tried yet; None: not known yet
    cdef str username
    cdef object password                # options.Secret, or None
    cdef str host                       # what its certificate has to name; None: as `options` says

    cdef int found(self, tuple addresses, object last_good, object last_failed) except -1
    cdef object next_address(self, int64_t now)
