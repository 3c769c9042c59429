"""The `local` attribute of the drop-in for redis-py's sync lock.

Programs create a lock object for each use, and a new `threading.local` would take a sixth of the
CPU instructions of that use. So all locks share one, which only identifies the current thread.
"""

import threading

cimport cython
from cpython.weakref cimport PyWeakref_NewRef

from redlock_fast._api.lock cimport BaseLock

# One shared instance per `threading.local` class, because gevent may replace the class at any time.
cdef dict _shared = {}


class _Thread:
    """A marker that identifies a thread or greenlet, and is freed when that ends."""


@cython.final
cdef class HeldByThread:
    """Stores each thread's native lock or token. Other attributes are thread-local too."""

    def __cinit__(self):
        kind = threading.local
        self._threads = _shared.get(kind)
        if self._threads is None:
            self._threads = _shared.setdefault(kind, kind())
        # Keyed by a weak reference to the `_Thread`, whose callback removes the entry.
        self._held = {}

    def __dealloc__(self):
        if self._held:
            self._held.clear()      # break a cycle: the keys' callbacks refer to the dict

    cdef _thread(self):
        try:
            return self._threads.current
        except AttributeError:
            self._threads.current = _Thread()
            return self._threads.current

    cpdef get(self):
        """Return this thread's native lock or token, or None."""
        return self._held.get(PyWeakref_NewRef(self._thread(), None))

    cpdef keep(self, held):
        """Record the native lock or token that this thread has acquired."""
        self._held[PyWeakref_NewRef(self._thread(), self._held.pop)] = held

    cpdef drop(self, held):
        """Forget `held`, unless this thread has acquired another lock since."""
        key = PyWeakref_NewRef(self._thread(), None)
        if self._held.get(key) is held:
            self._held.pop(key, None)

    @property
    def held(self):
        """This thread's native lock or token, or None."""
        return self.get()

    @property
    def token(self):
        """The held lock's token (bytes), or None."""
        held = self.get()
        return (<BaseLock> held)._hold.token if isinstance(held, BaseLock) else held

    @property
    def __class__(self):
        """Pose as a `threading.local`, because programs check `lock.local` with `isinstance`."""
        return type(self._threads)

    cdef _local(self):
        if self._others is None:
            others = type(self._threads)()      # another thread may set `_others` meanwhile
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
