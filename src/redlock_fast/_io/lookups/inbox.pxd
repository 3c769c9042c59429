cdef class Inbox:
    cdef readonly object notices
    cdef readonly dict sockets
