from redlock_fast.compat.redis_lock._state cimport held_of, key_of
