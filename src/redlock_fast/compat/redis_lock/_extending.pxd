from redlock_fast.compat._shared.fast_path.main_api cimport client_of, is_lock, is_permanent
from redlock_fast.compat.redis_lock._state cimport can_act, held_of, is_renewed
