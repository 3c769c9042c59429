from redlock_fast._api.lock cimport BaseLock
from redlock_fast._locking.request cimport Request
from redlock_fast._platform.frames cimport call_site

cdef _on_lost_call(BaseLock lock, object callback)
cdef _enter_block(BaseLock lock, Request request)
