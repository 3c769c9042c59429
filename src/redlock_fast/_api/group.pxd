from redlock_fast._api.lock cimport BaseLock

cdef _on_lost_call(BaseLock lock, object callback)
cdef _mark_block(BaseLock lock)
