# See background.pyx for the contract.

cpdef bint may_start(object owner) except -1
cpdef has_ended(object owner)

cdef class Daemon:
    cdef readonly int running   # calls of the function that have not returned
    cdef unsigned long ident    # its thread, for Python
    cdef int id                 # ... and for the system

    cpdef start(self, object work, bint own=*, object undo=*)
    cpdef join(self, object is_stuck=*)
