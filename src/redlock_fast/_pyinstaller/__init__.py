"""The PyInstaller hook's package, registered by the entry point `pyinstaller40`."""

from pathlib import Path


def hook_dirs() -> list[str]:
    """Return the directories that PyInstaller searches for hooks."""
    return [str(Path(__file__).parent)]
