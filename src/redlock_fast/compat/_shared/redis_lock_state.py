"""The module in which pickles find `Held`. Its name is part of their format, across releases."""

from redlock_fast.compat._shared.one_server.redis_lock_state import Held

__all__ = ["Held"]

Held.__module__ = __name__
