# C types of asyncio.py, for speed only.

cimport cython
from libc.stdint cimport int64_t

from redlock_fast._platform.clock cimport now_ns
from redlock_fast._io.wait_asyncio cimport RoundFuture
from redlock_fast._api.client cimport BaseClient
from redlock_fast._drivers.tasks cimport Driver
from redlock_fast._locking.hold cimport Hold
from redlock_fast._api.lock cimport BaseContext, BaseLock
from redlock_fast._locking.plan cimport deleted, deletion, granted

cdef class Lock(BaseLock):
    pass

cdef class Redlock(BaseClient):
    cdef readonly Driver _driver

    cpdef RoundFuture _begin_try(self, object resource, object ttl, object wait, bint fence)
    cpdef object _granted(self, RoundFuture future, bint fence)
    cpdef _renew(self, Hold lock, object tell, int64_t limit_ns)

cdef class LockContext(BaseContext):
    cdef object _body
