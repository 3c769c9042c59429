# C types of client.py, for speed only.

from libc.stdint cimport int64_t

from redlock_fast._platform.clock cimport now_ns
from redlock_fast._protocol.round cimport Round
from redlock_fast._api.client cimport BaseClient
from redlock_fast._drivers.threads cimport Driver
from redlock_fast._locking.hold cimport Hold
from redlock_fast._api.lock cimport BaseContext, BaseLock
from redlock_fast._locking.plan cimport deleted, deletion, granted

cimport cython

cdef class Lock(BaseLock):
    pass

cdef class Redlock(BaseClient):
    cdef readonly Driver _driver

    @cython.locals(round=Round, now=int64_t, lock=Hold)
    cpdef tuple _try(self, object resource, object ttl, object wait, bint fence)

    cpdef _renew(self, Hold lock, object on_lost, int64_t limit_ns)

cdef class LockContext(BaseContext):
    pass
