"""What `inspect` and `unittest.mock` cannot tell about compiled classes."""

from __future__ import annotations

from functools import partial
from inspect import Parameter, Signature
from typing import Any

# Of the constructor of clients: `inspect` finds no signature of a compiled one. (A test compares.)
_DEFAULTS = {
    "retries": 3,
    "retry_delay": 200,
    "clock_drift_factor": 0.01,
    "master_timeout": None,
    "connect_timeout": None,
    "confirm_release": True,
    "quarantine": False,
    "max_ttl": 60_000,
    "fence_from_clock": False,
    "keep_gil": True,
    "owner": False,
    "prefix": "",
}
CONSTRUCTOR = Signature(
    [
        Parameter("masters", Parameter.POSITIONAL_OR_KEYWORD),
        *[Parameter(name, Parameter.KEYWORD_ONLY, default=_DEFAULTS[name]) for name in _DEFAULTS],
    ]
)


def describe_methods(*classes: type) -> None:
    """Have mocks made by `unittest.mock.create_autospec` refuse the calls that these would refuse.

    It asks a compiled method's `__call__` what the method takes, and that does not know.
    """
    for cls in classes:
        for name in dir(cls):
            method: Any = getattr(cls, name, None)
            if not name.startswith("_") and hasattr(method, "__code__"):
                method.__call__ = partial(method, None)
