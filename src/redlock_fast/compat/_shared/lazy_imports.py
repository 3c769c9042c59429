"""Makes a drop-in's own imports take effect at once, even with `-X lazy_imports=all`.

A lazy import fails in a finalizer at exit, which may be the first to release a lock. And after
`compat.install`, a lazy import of the original would find the drop-in itself.
"""

import sys
import types
from contextlib import suppress

_LAZY = getattr(types, "LazyImportType", None)  # since CPython 3.15


def resolve_imports() -> None:
    """Run the lazy imports of this package's modules, and of those that they load."""
    if getattr(sys, "get_lazy_imports", str)() != "all":
        return
    done: set[str] = set()
    while names := {name for name in list(sys.modules) if name.startswith("redlock_fast.")} - done:
        done |= names
        for module in map(sys.modules.get, sorted(names)):
            for attribute, value in list(getattr(module, "__dict__", {}).items()):
                if type(value) is _LAZY:
                    # That import may be under way, if one drop-in is importing another.
                    with suppress(ImportError):
                        getattr(module, attribute)
