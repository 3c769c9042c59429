"""Run by PyInstaller, which cannot see what compiled modules import, so they are tried here."""
# ruff: noqa: N999 - PyInstaller chooses the name

from PyInstaller import isolated


def imported() -> list[str]:
    """The modules that are there once both facades are."""
    import sys

    import redlock_fast.asyncio  # noqa: F401

    return [name for name, module in sys.modules.items() if getattr(module, "__spec__", None)]


hiddenimports = isolated.call(imported)  # in a process of its own
hiddenimports.append("redlock_fast._platform.green")  # imported once gevent has patched
# Named in the sources of compiled modules, for the compiler; and gevent is the program's choice.
excludedimports = ["cython", "gevent"]
