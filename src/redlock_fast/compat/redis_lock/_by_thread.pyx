"""The `local` attribute of the drop-in for redis-py's sync lock.

Programs create a lock object for each use, and a new `threading.local` would take a sixth of the
CPU instructions of that use. So all locks share one, which only identifies the current thread.
"""

import threading
from types import MethodType

cimport cython
from cpython.weakref cimport PyWeakref_NewRef

from redlock_fast._api.lock cimport BaseLock

# One shared instance per `threading.local` class, because gevent may replace the class at any time.
_shared = {}


@cython.final
cdef class _Thread:
    """A marker that identifies a thread or greenlet, and is freed when that ends."""

    def __cinit__(self):
        self.key = object()


@cython.final
cdef class HeldByThread:
    """Stores each thread's fast lock or token. Other attributes are thread-local too."""

    def __cinit__(self):
        kind = threading.local
        self._threads = _shared.get(kind)
        if self._threads is None:
            self._threads = _shared.setdefault(kind, kind())
        # Maps a `_Thread.key` to its lock, and a weak reference whose callback removes the entry.
        # That reference cannot be the key: the collector clears it before a finalizer's release.
        self._held = {}

    def __dealloc__(self):
        if self._held:
            self._held.clear()      # break a cycle: the callbacks refer to the dict

    cdef _Thread _thread(self):
        try:
            return self._threads.current
        except AttributeError:
            self._threads.current = _Thread()
            return self._threads.current

    cpdef get(self):
        """Return this thread's fast lock or token, or None."""
        cdef tuple entry = self._held.get(self._thread().key)
        return None if entry is None else entry[0]

    cpdef keep(self, held):
        """Record the fast lock or token that this thread has acquired."""
        cdef _Thread thread = self._thread()
        remove = MethodType(self._held.pop, thread.key)     # cheaper than `partial`
        self._held[thread.key] = held, PyWeakref_NewRef(thread, remove)

    cpdef drop(self, held):
        """Forget `held`, unless this thread has acquired another lock since."""
        key = self._thread().key
        cdef tuple entry = self._held.get(key)
        if entry is not None and entry[0] is held:
            self._held.pop(key, None)

    @property
    def held(self):
        """This thread's fast lock or token, or None."""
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
