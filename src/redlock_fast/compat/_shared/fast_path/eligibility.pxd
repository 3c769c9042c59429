cimport cython

cdef tuple _COMMANDS
cdef dict _modules

cpdef str check_attributes(client, dict attributes)
cpdef str check_eventlet()
cpdef str check_socket()


@cython.locals(known=tuple, methods=tuple, i=Py_ssize_t)
cpdef str check_class(kind)

cdef bint _is_library_function(function) except -1
cdef _stored(kind, name)
