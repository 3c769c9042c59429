"""Detects an installed original whose units or defaults differ from those of its drop-in."""

from __future__ import annotations

import logging
import re
import sys
from importlib.util import find_spec

__all__ = ["mismatch", "warn_of_mismatch"]

log = logging.getLogger("redlock_fast")

# Maps a package to its first version with the drop-in's units and defaults, and what differs in
# earlier ones. The other originals have never changed theirs.
_CHANGES = {
    "pottery": (
        (3, 0),
        "It counts auto_release_time and the result of locked() in milliseconds, but the drop-in "
        "counts seconds, like pottery 3. Divide your values by 1000, and upgrade pottery",
    ),
    "aioredlock": (
        (0, 4),
        "Its locks expire after the manager's timeout, 10 seconds by default, but the drop-in "
        "renews them, like aioredlock 0.4, and its second argument is retry_count. Pass "
        "lock_timeout to lock(), and upgrade or remove aioredlock",
    ),
}


def mismatch(package: str) -> str:
    """Say how the installed `package` differs in units or defaults. Return "" if it does not."""
    if package not in _CHANGES:
        return ""
    since, change = _CHANGES[package]
    found = re.match(r"(\d+)\.(\d+)", version := _version(package))
    is_older = found and (int(found[1]), int(found[2])) < since
    return f"{package} {version} is installed. {change}" if is_older else ""


def warn_of_mismatch(package: str) -> None:
    """Log the result of `mismatch`, if there is one."""
    if text := mismatch(package):
        log.warning("%s", text)


def _version(package: str) -> str:
    """Return the installed version, or "" if it is unknown."""
    # A frozen program has the package, but not its metadata.
    if version := getattr(sys.modules.get(package), "__version__", None):
        return str(version)
    try:
        if find_spec(package) is None:
            return ""
        from importlib import metadata  # slow to import

        return str(metadata.version(package))
    except (ImportError, ValueError):  # there is no metadata, or a mock is in `sys.modules`
        return ""
