"""The module in which pickles find `AsyncDirect`. Its name is part of their format."""

from redlock_fast.compat._shared.several_servers.direct_redlock import AsyncDirect

__all__ = ["AsyncDirect"]

AsyncDirect.__module__ = __name__
