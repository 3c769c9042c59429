"""Script attributes of the original locks, which programs call, assign and override."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

__all__ = ["LazyScript"]


class LazyScript:
    """A class attribute that registers a script with the lock's own client when it is read.

    The originals store their scripts on the class, which keeps the first client alive and lets one
    mock spoil all later locks. Read on the class, this is None, as theirs is at first.

    Args:
        register: given the lock, returns the script.
    """

    def __init__(self, register: Callable[[Any], Any]) -> None:
        self._register = register

    def __get__(self, lock: Any, owner: object) -> Any:
        return None if lock is None else self._register(lock)
