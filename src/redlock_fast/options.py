"""The type of one entry of `masters`, for annotations."""

from redlock_fast._config.masters import MasterSpec

__all__ = ["MasterSpec"]
