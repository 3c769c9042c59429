"""The `local` of redis-py's sync lock.

Programs make a lock object for each use, and a `threading.local` of its own would be a sixth of its
instructions. So all objects share one, which only tells the threads apart.
"""

import threading

cimport cython
from cpython.weakref cimport PyWeakref_NewRef

from redlock_fast._api.lock cimport BaseLock

cdef dict _shared = {}      # by class, because gevent may replace `threading.local` at any time


class _Thread:
    """Lives as long as its thread, or its greenlet."""


@cython.final
cdef class HeldByThread:
    """A `Held` of which each thread sees its own. Other attributes are thread-local too."""

    def __cinit__(self):
        kind = threading.local
        self._threads = _shared.get(kind)
        if self._threads is None:
            self._threads = _shared.setdefault(kind, kind())
        self._held = {}     # by a weak reference to the `_Thread`, which removes its own entry

    def __dealloc__(self):
        if self._held:
            self._held.clear()      # its keys refer to it

    cdef _thread(self):
        try:
            return self._threads.current
        except AttributeError:
            self._threads.current = _Thread()
            return self._threads.current

    cpdef get(self):
        """What this thread holds, or None."""
        return self._held.get(PyWeakref_NewRef(self._thread(), None))

    cpdef keep(self, held):
        """This thread has acquired this."""
        self._held[PyWeakref_NewRef(self._thread(), self._held.pop)] = held

    cpdef drop(self, held):
        """Forget this, unless the thread holds another one by now."""
        key = PyWeakref_NewRef(self._thread(), None)
        if self._held.get(key) is held:
            self._held.pop(key, None)

    @property
    def held(self):
        """As `get`."""
        return self.get()

    @property
    def token(self):
        """The value that signs the lock (bytes), or None."""
        held = self.get()
        return (<BaseLock> held)._hold.token if isinstance(held, BaseLock) else held

    @property
    def __class__(self):
        """For `isinstance`, by which programs tell whether a lock is thread-local."""
        return type(self._threads)

    cdef _local(self):
        if self._others is None:
            others = type(self._threads)()      # which may let another thread in
            self._others = others if self._others is None else self._others
        return self._others

    def __getattr__(self, name):
        return getattr(self._local(), name)

    def __setattr__(self, name, value):
        if name != "token":
            setattr(self._local(), name, value)
        elif self.token != value:
            self.keep(value)

    def __delattr__(self, name):
        delattr(self._local(), name)
