"""Gives a second import of the package the modules of the first.

`mock.patch.dict(sys.modules)` and coverage.py remove modules from `sys.modules`. A compiled module
runs only once in a process, and keeps what it has imported. If the other modules ran again, their
exceptions, sentinels and registries would exist twice. This module is compiled so that its own
state exists once.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from copy import copy
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

# These do run again, because they use the classes of other packages, such as redis-py, which may
# have been imported again too. No other module may import them.
_RUN_AGAIN = re.compile(
    r"redlock_fast\.(_cli|contrib|testing|compat\.([a-z]\w*|_shared\.(pottery|redis_lock)_base))$"
)

# The package as it was first imported. `import` adds each submodule to its parent's attributes.
_package: Any = None
# The submodules that `_restore` has removed from those attributes.
_forgotten: set[str] = set()


def keep_modules(package: ModuleType) -> None:
    """Make later imports return the modules of `package`, or those of an earlier import."""
    global _package
    if _package is None:
        _package = package
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)
    if package is not _package:  # the finder had been removed too, as by pytest's `pytester`
        _discard(package)
        _restore(_package)


class _Finder:
    """Finds the modules that were imported before."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        root, *children = name.split(".")
        if root != "redlock_fast" or target is not None:  # `importlib.reload` passes a target
            return None
        module = _package
        for child in children:
            module = dict(_submodules(module)).get(child)
            if module is None or _RUN_AGAIN.match(module.__name__):
                return None
        spec: Any = copy(module.__spec__)
        spec.loader = _Loader(module)
        return spec  # type: ignore[no-any-return]


class _Loader:
    """Loads a module that was imported before, without running it again."""

    def __init__(self, module: Any) -> None:
        self.module, self.spec = module, module.__spec__
        self.module_class = type(module)

    def create_module(self, spec: ModuleSpec) -> Any:
        return self.module

    def exec_module(self, module: ModuleType) -> None:
        # `import` has replaced the spec, and `importlib.util.LazyLoader` also the class and the
        # loader. The class comes first, because the lazy one needs its own spec.
        module.__class__ = self.module_class
        module.__spec__, module.__loader__ = self.spec, self.spec.loader
        _restore(module)

    def get_data(self, path: str) -> Any:
        return self.spec.loader.get_data(path)


def _submodules(module: ModuleType) -> Iterator[tuple[str, ModuleType]]:
    """Yield the attribute name and the module of each submodule that has been imported."""
    for attribute, value in list(vars(module).items()):
        if type(value) is ModuleType and value.__name__ == f"{module.__name__}.{attribute}":
            yield attribute, value


def _restore(module: ModuleType) -> None:
    """Put a module and its submodules back into `sys.modules`."""
    sys.modules.setdefault(module.__name__, module)
    for attribute, submodule in _submodules(module):
        if not _RUN_AGAIN.match(submodule.__name__):
            _restore(submodule)
        elif submodule.__name__ not in sys.modules:
            delattr(module, attribute)  # or `from package import submodule` would not import it
            vars(module)["__getattr__"] = partial(_import_again, module)
            _forgotten.add(submodule.__name__)


def _import_again(parent: ModuleType, attribute: str) -> ModuleType:
    """The `__getattr__` of a package whose submodule an earlier importer may still use."""
    name = f"{parent.__name__}.{attribute}"
    if name not in _forgotten:
        raise AttributeError(f"module {parent.__name__!r} has no attribute {attribute!r}")
    return import_module(name)


def _discard(module: ModuleType) -> None:
    """Remove a module and its submodules from `sys.modules`."""
    sys.modules.pop(module.__name__, None)
    for _, submodule in _submodules(module):
        _discard(submodule)
