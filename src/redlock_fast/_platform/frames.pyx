"""Where a block was entered, to tell later whether a call is made from inside it."""

import dis
import sys
from itertools import dropwhile

cimport cython
from cpython.object cimport PyObject

cdef extern from "Python.h":
    ctypedef struct PyFrameObject:
        pass
    PyFrameObject* PyEval_GetFrame()
    int PyFrame_GetLasti(PyFrameObject*)
    object code_of "(PyObject*) PyFrame_GetCode" (PyFrameObject*)

# What begins a with statement, up to CPython 3.13 and from 3.14 on; and what stands between that
# and the use of its value. With other bytecode `encloses_caller` says False, which is safe.
_WITH = frozenset(("BEFORE_WITH", "BEFORE_ASYNC_WITH", "LOAD_SPECIAL"))
_ENTERING = frozenset((
    "CALL", "GET_AWAITABLE", "PUSH_NULL", "LOAD_CONST", "LOAD_COMMON_CONSTANT", "SEND",
    "YIELD_VALUE", "RESUME", "JUMP_BACKWARD_NO_INTERRUPT", "END_SEND", "EXTENDED_ARG",
))


@cython.freelist(64)
@cython.no_gc
@cython.final
cdef class CallSite:
    """An instruction of a running frame. It does not keep the frame, or its variables, alive."""

    def encloses_caller(self):
        """Is it a with statement without `as`, in a frame that leads to the current call?"""
        frame = sys._getframe() if PyEval_GetFrame() != NULL else None
        while frame is not None and <PyObject*> frame != self.frame:
            frame = frame.f_back
        if frame is None or frame.f_code is not self.code:
            return False
        before, after = [], []
        for each in dis.get_instructions(self.code):
            (before if each.offset <= self.offset else after).append(each.opname)
        return _first(reversed(before)) in _WITH and _first(after) == "POP_TOP"


def _first(names):
    return next(dropwhile(_ENTERING.__contains__, names), None)


cpdef CallSite call_site():
    """Where the innermost Python frame stands; None if there is none."""
    cdef PyFrameObject* frame = PyEval_GetFrame()
    cdef CallSite site
    if frame == NULL:
        return None
    site = CallSite.__new__(CallSite)
    site.frame = frame
    site.code = code_of(frame)
    site.offset = PyFrame_GetLasti(frame)
    return site
