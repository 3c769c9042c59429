"""Find what to call by inspection, so that a new public method is called without a change here."""

import functools
import importlib
import inspect


def find(paths):
    found = []
    for path in paths.split():
        module, _, name = f"redlock_fast.{path}".rpartition(".")
        found.append(getattr(importlib.import_module(module), name))
    return found


class Api:
    """Classes and functions that callers use together.

    Attributes:
        makers: the constructors and functions that callers call.
        kinds: the classes whose instances they share.
    """

    def __init__(self, name, makers, results=""):
        self.name = name
        self.makers = find(makers)
        self.kinds = [*filter(inspect.isclass, self.makers), *find(results)]


BLOCKING = [
    Api("native", "Redlock", "Lock LockGroup LockContext TryContext Context"),
    Api("redis_lock", "compat.redis_lock.Lock"),
    Api("python_redis_lock", "compat.python_redis_lock.Lock compat.python_redis_lock.reset_all"),
    Api("redlock_py", "compat.redlock_py.Redlock", "compat.redlock_py.Lock"),
    Api(
        "redlock",
        "compat.redlock.ReentrantRedLock compat.redlock.RedLock compat.redlock.RedLockFactory",
    ),
    Api("pottery", "compat.pottery.Redlock compat.pottery.synchronize"),
]
AWAITED = [
    Api(
        "native",
        "asyncio.Redlock",
        "asyncio.Lock asyncio.LockGroup asyncio.LockContext asyncio.TryContext "
        "asyncio.AsyncContext",
    ),
    Api("redis_lock", "compat.redis_lock_asyncio.Lock"),
    Api("pottery", "compat.pottery.AIORedlock compat.pottery.synchronize"),
    Api("aioredlock", "compat.aioredlock.Aioredlock", "compat.aioredlock.Lock"),
]


@functools.cache
def members(kind):
    """The names of a class's public methods and properties, with "with" if it makes blocks."""
    names = {name for base in kind.__mro__ if base.__module__ != "builtins" for name in vars(base)}
    found = [
        name
        for name in sorted(names)
        if name[0] != "_"
        and (inspect.isroutine(each := getattr(kind, name)) or inspect.isdatadescriptor(each))
    ]
    if "__call__" in names:  # a lock's context, whose truth test is an error
        names.discard("__bool__")
    found += [name for name in ("__call__", "__repr__", "__bool__") if name in names]
    return found + ["with"] * bool(names & {"__enter__", "__aenter__"})


@functools.cache
def parameters(function):
    """The names of the parameters. A constructor with only `**kwargs` has those of its base."""
    candidates = [function]
    if inspect.isclass(function):
        candidates = [function, *(base.__init__ for base in function.__mro__[:-1])]
    for candidate in candidates:
        if names := [
            name
            for name, each in inspect.signature(candidate).parameters.items()
            if name != "self" and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
        ]:
            return names
    return []
