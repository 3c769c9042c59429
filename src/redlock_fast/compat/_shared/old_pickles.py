"""Supports objects that earlier releases have pickled, with other names of attributes.

Up to 0.7.0, the attributes lacked the `_rf` prefix. They are converted on first use. A
`__setstate__` could not do it: subclasses that leave their client out of the pickle replace that
method.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

__all__ = ["pickled_as"]

T = TypeVar("T", bound=type)


def pickled_as(*names: str, optional: tuple[str, ...] = ()) -> Callable[[T], T]:
    """Return a class decorator that makes an old pickle's `_name` available as `_rf_name`.

    Args:
        names: the old names of attributes that the constructor always sets.
        optional: those with a default in the class. They are converted when one of `names` is read.
    """

    def decorate(kind: T) -> T:
        for name in names:
            setattr(kind, f"_rf{name}", _Converter(name, names + optional))
        return kind

    return decorate


class _Converter:
    """A non-data descriptor, which Python calls only if the object lacks the new attribute."""

    def __init__(self, name: str, all_names: tuple[str, ...]) -> None:
        self._name = name
        self._all_names = all_names

    def __get__(self, instance: object, owner: object = None) -> Any:
        if instance is None:
            return self
        state = vars(instance)
        if self._name not in state:
            raise AttributeError(f"{type(instance).__name__} has no attribute '_rf{self._name}'")
        for name in state.keys() & self._all_names:
            state.setdefault(f"_rf{name}", state[name])
        return state[self._name]
