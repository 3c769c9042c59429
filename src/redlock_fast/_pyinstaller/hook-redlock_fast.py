"""Tells PyInstaller what it cannot see: the imports of compiled modules, and the Lua files."""
# ruff: noqa: N999 - PyInstaller chooses the name

from PyInstaller import isolated
from PyInstaller.utils.hooks import collect_data_files


def imported() -> list[str]:
    """Import both facades, and return the names of all loaded modules."""
    import sys

    import redlock_fast.asyncio  # noqa: F401

    return [name for name, module in sys.modules.items() if getattr(module, "__spec__", None)]


hiddenimports = isolated.call(imported)  # in a process of its own
hiddenimports.append("redlock_fast._platform.green")  # imported only under gevent
# Only the compiler needs `cython`, and a program that uses gevent imports it itself.
excludedimports = ["cython", "gevent"]
datas = collect_data_files("redlock_fast", includes=["**/*.lua"])
