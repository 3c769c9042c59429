from cpython.object cimport PyObject
from cpython.ref cimport Py_DECREF
from libc.stdint cimport int64_t

cdef class Wait:
    cdef public int64_t until_ns
    cdef public bint notified, listens
    cdef public object wake, caller

    cpdef notify(self)

cdef class AnyRound(Wait):
    cdef readonly list new
    cdef readonly dict open

cdef class Driver:
    cdef object __weakref__
    cdef public object subscriber
    cdef public Wait maintenance_wait

    cpdef int64_t now(self) except -1
    cpdef caller(self)
    cpdef enter(self)
    cpdef call_at(self, int64_t due_ns)
    cpdef wake_maintenance(self, int64_t due_ns)
    cpdef bint catch_up(self) except -1
    cpdef renewal_handle(
        self, bytes key, bytes token, int64_t ttl_ms, int64_t drift_ns, int64_t limit_ns
    )

cdef extern from "Python.h":
    ctypedef enum PySendResult:
        PYGEN_RETURN
        PYGEN_ERROR
        PYGEN_NEXT
    # Like `generator.send`, but delivers the return value without raising `StopIteration`.
    PySendResult PyIter_Send(object generator, object value, PyObject** result) except PYGEN_ERROR


cdef inline object advance(object plan, object answer, bint* ended):
    """Resume a plan. Returns its next step, or sets `ended` and returns its result or raises."""
    cdef PyObject* given
    cdef object step
    ended[0] = True     # stays set if the plan raises
    ended[0] = PyIter_Send(plan, answer, &given) == PYGEN_RETURN
    step = <object> given
    Py_DECREF(step)
    return step
