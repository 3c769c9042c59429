"""Find the parts of the public API that the trials do not reach."""

import inspect
import re

from members import AWAITED, BLOCKING, members, parameters
from support import surface
from values import values_of

EXEMPT = (
    # These have no state that the library shares.
    r"redlock_fast(\.\w+)?\.(Report|Holder)",
    r"redlock_fast\.compat\.(pottery\.ContextTimer|aioredlock\.Sentinel)",
    # These only report a drop-in's path, or counts. tests/tools/ordinary calls them.
    r"redlock_fast\.compat\.(path_of|LockPath|stats)",
    # A program calls these once, as it starts. After that, `contrib` reads `stats()`.
    r"redlock_fast\.(compat\.(install|bypass_tracers)|contrib\..*)",
    r"redlock_fast\.testing\..*",
)


def gaps():
    """Yield the public classes, functions and parameters that no trial can reach."""
    covered = []
    for api in BLOCKING + AWAITED:
        covered += api.makers + api.kinds
        methods = [
            getattr(kind, name)
            for kind in api.kinds
            for name in members(kind)
            if name[0] != "_" and inspect.isroutine(getattr(kind, name, None))
        ]
        for function in api.makers + methods:
            for name in parameters(function):
                if not values_of(api.name, name):
                    yield f"{function.__qualname__} ({api.name}) has no values for {name}"
    for path, value in surface.exported():
        is_error = inspect.isclass(value) and issubclass(value, Exception)
        is_callable = inspect.isclass(value) or inspect.isroutine(value)
        exempt = is_error or re.fullmatch("|".join(EXEMPT), path)
        if is_callable and not exempt and value not in covered:
            yield f"{path} is in no Api"
