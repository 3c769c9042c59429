cimport cython

from redlock_fast._protocol.round.rules cimport drift_ns, ns_of

cdef long long BY_RETRIES, FOREVER
cdef Py_ssize_t _MAX_RESOURCE


@cython.locals(text=str, key=bytes)
cpdef bytes resource_key(object resource, bytes prefix=*)


@cython.locals(ms=cython.longlong, ns=cython.longlong, overflow=int)
cpdef long long ttl_ms(object value, double drift_factor, long long most=*) except -1
cpdef long long wait_ns(object value) except? -2
cpdef long long max_hold_ns(object value, long long ttl_ms) except -1
