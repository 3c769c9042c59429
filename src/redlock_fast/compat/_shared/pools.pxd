cimport cython


@cython.locals(ids=list, attributes=dict)
cpdef shared(clients, make, tuple settings)
