cimport cython

from redlock_fast._api.arguments cimport resource_key
from redlock_fast._api.client cimport BaseClient
from redlock_fast._api.lock cimport BaseLock
from redlock_fast._locking.hold cimport Hold
from redlock_fast._locking.request cimport Request, Settings
from redlock_fast._locking.session cimport Session
from redlock_fast._locking.waiting.wait_queue cimport WaitQueue
from redlock_fast._platform.forks cimport generation
from redlock_fast.client cimport _Redlock


@cython.locals(checked=Request, request=Request, seconds=double)
cdef Request _polling(BaseClient client, ttl, wait_ms, bint renew, poll_s)


@cython.locals(request=Request)
cpdef acquire_with(_Redlock client, name, ttl, Settings own)


@cython.locals(own=_Redlock)
cpdef acquire(client, name, ttl, wait_ms, bint renew, poll_s)
cpdef Session session_of(BaseClient client)
cdef _lock_of(BaseClient client, Hold hold)
cpdef client_of(BaseLock lock)


@cython.locals(lock=BaseLock)
cpdef bint is_open(value) except -1
cpdef bint is_adopted(BaseLock lock) except -1
cpdef release_round(BaseLock lock)


@cython.locals(queue=WaitQueue)
cpdef bint has_waiters(client, bytes key) except -1
