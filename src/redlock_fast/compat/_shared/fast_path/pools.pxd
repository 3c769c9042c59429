cimport cython

from redlock_fast.compat._shared.fast_path.eligibility cimport check_attributes, check_class


@cython.locals(ids=list, traced=bint, attributes=dict)
cpdef shared(clients, make, tuple settings)


@cython.locals(entry=tuple, pools=list)
cdef _cached(tuple key)
