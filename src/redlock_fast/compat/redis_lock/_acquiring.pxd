from redlock_fast._platform.clock cimport now_ns
from redlock_fast.compat._shared.fast_path.main_api cimport acquire, is_lock
from redlock_fast.compat._shared.fast_path.releases cimport release_now
from redlock_fast.compat.redis_lock._state cimport is_renewed, keep, key_of, ttl_of

cdef _outage_ms(lock)
cpdef attempt(lock, client, sleep, wait_ms=*)
