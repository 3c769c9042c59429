"""The module in which pickles find `AsyncDirect`. Its name is part of their format."""

import sys

from redlock_fast.compat._shared.several_servers.direct_redlock import AsyncDirect

__all__ = ["AsyncDirect"]

AsyncDirect.__module__ = __name__
sys.modules["redlock_fast.compat._shared.direct"] = sys.modules[__name__]  # its name in 0.7.0
