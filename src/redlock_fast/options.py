"""The type of what names a master, for annotations."""

from redlock_fast._config.masters import MasterSpec

__all__ = ["MasterSpec"]
