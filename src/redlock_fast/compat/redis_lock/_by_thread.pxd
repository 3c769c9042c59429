cimport cython


@cython.final
cdef class _Thread:
    cdef object __weakref__
    cdef object key


@cython.final
cdef class HeldByThread:
    cdef object __weakref__
    cdef object _threads, _others
    cdef dict _held

    cdef _Thread _thread(self)
    cdef _local(self)
    cpdef get(self)
    cpdef keep(self, held)
    cpdef drop(self, held)
