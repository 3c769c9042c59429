"""Where a call was made, and whether that is a with statement without `as`."""

import sys
from dis import opname

cimport cython
from cpython.object cimport PyObject

cdef extern from "Python.h":
    ctypedef struct PyFrameObject:
        pass
    PyFrameObject* PyEval_GetFrame()
    int PyFrame_GetLasti(PyFrameObject*)
    object code_of "(PyObject*) PyFrame_GetCode" (PyFrameObject*)

# What begins a with statement, up to CPython 3.13 and from 3.14 on; and what stands between that
# and the use of its value. With other bytecode every method says False, which is safe.
_WITH = frozenset(("BEFORE_WITH", "BEFORE_ASYNC_WITH", "LOAD_SPECIAL"))
_ENTERING = frozenset((
    "CALL", "GET_AWAITABLE", "PUSH_NULL", "LOAD_CONST", "LOAD_COMMON_CONSTANT", "SEND",
    "EXTENDED_ARG", "YIELD_VALUE", "RESUME", "JUMP_BACKWARD_NO_INTERRUPT", "END_SEND", "CACHE",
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
        return frame is not None and frame.f_code is self.code and self.is_bare_with()

    def is_bare_with(self):
        """Is it a with statement without `as`?"""
        return self._first(True) == "POP_TOP" and self._first(False) in _WITH

    def _first(self, bint forwards):
        """The first instruction after this one, or from it backwards, that is not `_ENTERING`."""
        cdef bytes code = self.code.co_code
        cdef Py_ssize_t at = self.offset + 2 * forwards
        while 0 <= at < len(code):
            name = opname[code[at]]
            if name not in _ENTERING:
                return name
            at += 2 if forwards else -2
        return None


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
