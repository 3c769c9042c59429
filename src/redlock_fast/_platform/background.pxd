# See background.pyx for the contract.

cpdef report_failure(str text)
cpdef bint may_start(object owner) except -1
cpdef register(object owner)
cpdef has_ended(object owner)

cdef class Daemon:
    cdef readonly int running   # the count of started `work` calls that have not returned
    cdef unsigned long ident    # Python's identifier of the thread
    cdef int id                 # the operating system's ID of the thread

    cpdef start(self, object work, bint own=*, object undo=*)
    cpdef join(self, object is_stuck=*)
