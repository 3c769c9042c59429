cdef _restore(module)
