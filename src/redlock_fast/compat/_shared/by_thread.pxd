cimport cython


@cython.final
cdef class HeldByThread:
    cdef object __weakref__
    cdef object _threads, _others
    cdef dict _held

    cdef _thread(self)
    cdef _local(self)
    cpdef get(self)
    cpdef keep(self, held)
    cpdef drop(self, held)
