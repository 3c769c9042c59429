cdef class LazyScript:
    cdef object _register, _name
