cimport cython

from redlock_fast.compat._shared.fast_path.eligibility cimport (
    check_attributes, check_class, check_eventlet, check_socket
)


@cython.locals(ids=list, traced=bint, attributes=dict)
cpdef shared(clients, make, tuple settings, bint is_sync)


@cython.locals(entry=tuple, pools=list)
cdef _cached(tuple key)
