"""Find the public members and parameters that no case covers."""

import importlib
import inspect
import re

from generate import SCENARIOS, parameters, values_of
from support import surface

EXEMPT = (
    # Only the library constructs these classes. The scenarios cover their methods.
    r"redlock_fast(\.asyncio|\.client)?\.(Lock|LockGroup|\w*Context)",
    r"redlock_fast\.compat\.aioredlock\.Lock",
    # This constructor always raises.
    r"redlock_fast\.compat\.aioredlock\.Sentinel",
    # Each call would start its own servers, so tests/integration/testing covers these instead.
    r"redlock_fast\.testing\.(Local|MakeLocal|local_|make_local_).*",
)


def public():
    """Yield (dotted path, exported object, method name or "") for each public callable."""
    exported = dict(surface.exported())
    for name in "redlock_fast.testing", "redlock_fast.compat":
        module = importlib.import_module(name)
        exported |= {f"{name}.{each}": getattr(module, each) for each in module.__all__}
    for path, value in exported.items():
        if (inspect.isclass(value) or inspect.isroutine(value)) and surface.signature(value):
            yield path, value, ""
        for base in value.__mro__ if inspect.isclass(value) else ():
            for name in vars(base) if base.__module__ != "builtins" else ():
                member = getattr(value, name, None)
                if name[0] != "_" and inspect.isroutine(member) and surface.signature(member):
                    yield f"{path}.{name}", value, name


def gaps():
    covered = set()
    for of in SCENARIOS:
        owner, _, method = of.member.partition(".")
        covered.add((of.api.find(owner), method))
        for name in parameters(of.api, of.member):
            if not values_of(of.api.values, of.member, name):
                yield f"{of.api.module}.{of.member} has no values for {name}"
    for path, value, method in public():
        if (value, method) not in covered and not re.fullmatch("|".join(EXEMPT), path):
            yield f"{path} has no scenario"
