from redlock_fast.compat._shared.fast_path.main_api cimport acquire, is_adopted
from redlock_fast.compat._shared.one_server.redis_lock_state cimport (
    can_act, can_release, drop, held_of, is_renewed, key_of, ttl_of,
)
from redlock_fast.compat._shared.fast_path.releases cimport release_now
