cimport cython

cdef tuple _COMMANDS

cpdef str check_attributes(client, dict attributes)


@cython.locals(known=tuple, methods=tuple, i=Py_ssize_t)
cpdef str check_class(kind)

cdef bint _is_library_function(function) except -1
cdef _stored(kind, name)
