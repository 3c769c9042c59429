cdef class Lifetime:
    cdef object __weakref__
