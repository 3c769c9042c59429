# C types of plan.py, for speed only; what the plans do stands there.

cimport cython
from cpython.object cimport PyObject
from cpython.ref cimport Py_DECREF
from libc.stdint cimport int64_t, uint32_t

from redlock_fast._protocol.fleet cimport Fleet
from redlock_fast._protocol.round cimport Round, new_round, single_round
from redlock_fast._locking.hold cimport Hold, Settings


@cython.locals(hold=Hold)
cdef Hold _grant(
    Settings settings, Round round, int item, uint32_t reached, int64_t ttl_ms, int64_t deadline_ns,
    int64_t now_ns
)


@cython.locals(round=Round)
cpdef Round new_try(Fleet fleet, Settings settings, bytes key, int64_t ttl_ms, object wait_ns=*)


@cython.locals(deadline=int64_t)
cpdef Hold granted(Fleet fleet, Settings settings, Round round, int64_t now, int64_t since_ns=*)


cpdef int64_t began(Round round) except -1


cdef _decided(Fleet fleet, Round round, int item, int64_t since_ns, int64_t now, str outcome)


@cython.locals(round=Round)
cpdef Round deletion(Fleet fleet, Hold hold, int64_t now)


@cython.locals(word=int)
cpdef bint deleted(Fleet fleet, Settings settings, Hold hold, int64_t now) except *


cdef extern from "Python.h":
    ctypedef enum PySendResult:
        PYGEN_RETURN
        PYGEN_ERROR
        PYGEN_NEXT
    # A generator's result without the exception that `send` would wrap it in.
    PySendResult PyIter_Send(object generator, object value, PyObject** result) except PYGEN_ERROR


cdef inline object advance(object plan, object answer, bint* ended):
    """What the plan wants done next; or its result, when it has `ended`. Raises what it does."""
    cdef PyObject* given
    cdef object step
    ended[0] = True     # also when it raises
    ended[0] = PyIter_Send(plan, answer, &given) == PYGEN_RETURN
    step = <object> given
    Py_DECREF(step)
    return step
