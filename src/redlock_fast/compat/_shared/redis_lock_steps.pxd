from redlock_fast.compat._shared.native cimport acquire, is_adopted
from redlock_fast.compat._shared.redis_lock_state cimport (
    can_act, can_release, drop, held_of, is_renewed, key_of, ttl_of,
)
from redlock_fast.compat._shared.releases cimport release_now
