"""Decorated functions: their wrappers, the names of their locks, and which functions can have one.

A function whose body runs after it has returned would run without the lock, unnoticed.
Where it can be told from the function, decorating is a `TypeError`; else the call is one.

Never compiled: `inspect.iscoroutinefunction`, by which frameworks tell how to call a function, only
knows functions of Python.
"""

from __future__ import annotations

import functools
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from inspect import (
    Parameter,
    Signature,
    isasyncgenfunction,
    iscoroutinefunction,
    isgeneratorfunction,
    signature,
)
from typing import Any, ParamSpec, TypeAlias, TypeVar
from warnings import warn

P = ParamSpec("P")
R = TypeVar("R")
# Given the arguments of a call: the name of its lock.
Namer: TypeAlias = Callable[[tuple[Any, ...], dict[str, Any]], Any]

_VARIADIC = {Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD}
_IN_PLACE = {Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD}
# `{order}`, `{order.id}` or `{order:05d}`, but not a hash tag such as `{order:17}`.
_PLACEHOLDER = re.compile(r"(\{(\w+)(?:[.\[!][^{}]*|:[\d.]*[dfsx])?\})")


def wrapped(
    function: Callable[P, R],
    name: Namer,
    context: Callable[[Any], AbstractContextManager[Any]],
    skips: bool = False,
) -> Callable[P, R]:
    """Let every call of a plain function run within a context of its own, made from its name.

    Args:
        skips: if the context gives None, the function is not called, and the result is None.
    """
    _check(function)
    if _is(iscoroutinefunction, function):
        raise TypeError(
            f"cannot decorate the coroutine function {_name(function)} with a sync lock: "
            "use `async with client.lock(...)` and a client of redlock_fast.asyncio"
        )

    # Two functions, because only a `with` without `as` proves that a nested wait is a deadlock.
    def locked(*args: P.args, **kwargs: P.kwargs) -> R:
        with context(name(args, kwargs)):
            return _finished(function, function(*args, **kwargs))

    def locked_or_skipped(*args: P.args, **kwargs: P.kwargs) -> Any:
        with context(name(args, kwargs)) as held:
            return None if held is None else _finished(function, function(*args, **kwargs))

    return functools.wraps(function)(locked_or_skipped if skips else locked)


def _finished(function: Callable[..., Any], result: R) -> R:
    """The result of a plain function, unless it stands for work that has not run yet."""
    if isinstance(result, (Awaitable, Generator, AsyncGenerator)):
        raise _too_late(function, result)
    return result


def wrapped_coroutine(
    function: Callable[P, Awaitable[R]],
    name: Namer,
    context: Callable[[Any], AbstractAsyncContextManager[Any]],
    skips: bool = False,
) -> Callable[P, Coroutine[Any, Any, R]]:
    """Let every call of a coroutine function run within a context of its own, as `wrapped`."""
    _check(function)
    if not any(_is(iscoroutinefunction, layer) for layer in _layers(function)):
        raise TypeError(
            f"cannot decorate {_name(function)}, which is no coroutine function, with an asyncio "
            "lock: use `async with client.lock(...)` where it is called"
        )

    async def locked(*args: P.args, **kwargs: P.kwargs) -> Any:
        async with context(name(args, kwargs)):
            return await _awaited(function, function(*args, **kwargs))

    async def locked_or_skipped(*args: P.args, **kwargs: P.kwargs) -> Any:
        async with context(name(args, kwargs)) as held:
            return None if held is None else await _awaited(function, function(*args, **kwargs))

    return functools.wraps(function)(locked_or_skipped if skips else locked)


async def _awaited(function: Callable[..., Any], result: Any) -> Any:
    """Like `_finished`, for a coroutine function."""
    if isinstance(result, Awaitable):
        result = await result
    if isinstance(result, (Coroutine, Generator, AsyncGenerator)):
        raise _too_late(function, result)
    return result


# -- names -------------------------------------------------------------------------------------


def check_name(function: Callable[..., Any]) -> None:
    """Refuse what cannot make names: most likely it was to be decorated, without a call.

    Raises:
        TypeError: it takes nothing, or returns no name, as far as can be told.
    """
    asked = _asked(function)
    if (
        not asked.parameters
        or asked.return_annotation in (None, "None")
        or iscoroutinefunction(function)
        or isgeneratorfunction(function)
    ):
        raise _not_called()


def namer(name: Any, function: Callable[..., Any]) -> Namer:
    """What tells the name of the lock for each call of `function`.

    Args:
        name: the same for all; or a function that makes it. Its parameters get the arguments of
            their names, `*args` and `**kwargs` the others, but for `self` and `cls`.

    Raises:
        TypeError: it asks for an argument that `function` does not take.
    """
    if not callable(name):
        _check_placeholders(name, function)
        return lambda args, kwargs: name
    if not callable(function):
        raise _not_called()
    asked = _asked(name).parameters.values()
    taken = signature(function)
    by_kind = {each.kind: each.name for each in taken.parameters.values()}
    spread = by_kind.get(Parameter.VAR_POSITIONAL, "")
    gathered = by_kind.get(Parameter.VAR_KEYWORD, "")
    places = [each.name for each in taken.parameters.values() if each.kind in _IN_PLACE]
    plain = [each for each in asked if each.kind not in _VARIADIC]
    kinds = {each.kind for each in asked}
    for each in plain:
        if each.name not in taken.parameters and each.default is each.empty and not gathered:
            raise TypeError(
                f"cannot name the lock of {_name(function)}{taken}: its name is made from "
                f"{each.name!r}, which it does not take"
            )

    def name_of(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        bound = taken.bind(*args, **kwargs)
        bound.apply_defaults()
        given = bound.arguments
        given.update(given.pop(gathered, {}))
        values = []
        named = {}
        for each in plain:
            value = given.pop(each.name, each.default)
            if value is each.empty:
                raise TypeError(
                    f"cannot name the lock of {_name(function)}: this call has no {each.name!r}"
                )
            if each.kind is each.KEYWORD_ONLY:
                named[each.name] = value
            else:
                values.append(value)
        for own in ("self", "cls"):
            given.pop(own, None)
        others = given.pop(spread, ())
        if Parameter.VAR_POSITIONAL in kinds:
            values += [given.pop(place) for place in places if place in given]
            values += others
        if Parameter.VAR_KEYWORD in kinds:
            named.update(given)
        return name(*values, **named)

    return name_of


def _check_placeholders(name: Any, function: Callable[..., Any]) -> None:
    """Warn if a name, or one of a list, looks like a template for the function's arguments."""
    for placeholder, field in _PLACEHOLDER.findall(repr(name)):
        with suppress(TypeError, ValueError):  # it has no signature
            if field in signature(function).parameters:
                text = (
                    f"{placeholder} in the lock's name is not filled in, so all calls of "
                    f'{_name(function)} share one lock: write `lambda {field}: f"...{placeholder}"`'
                )
                warn(text, RuntimeWarning, stacklevel=3)  # compiled callers have no frames


def _asked(function: Callable[..., Any]) -> Signature:
    try:
        return signature(function)
    except ValueError:
        raise TypeError(
            f"cannot make names by {_name(function)}, whose arguments are not known: write a lambda"
        ) from None


def _not_called() -> TypeError:
    return TypeError("a decorator needs the lock's name: write @client.lock(name, ttl)")


# -- functions ---------------------------------------------------------------------------------


def _check(function: Callable[..., Any]) -> None:
    """Refuse what cannot be called, and what gives a generator, by itself or in a wrapper."""
    if not callable(function):
        raise TypeError(f"cannot decorate {_name(function)}: it is no function")
    for layer in _layers(function):
        if _is(isgeneratorfunction, layer) or _is(isasyncgenfunction, layer):
            raise TypeError(
                f"cannot decorate the generator function {_name(function)}: its body would run "
                "without the lock; use `with client.lock(...)` (or `async with`) in the body"
            )


def _layers(function: Any) -> list[Any]:
    """A function, and what it was made from by `functools.wraps` and `functools.partial`."""
    layers: list[Any] = []
    while callable(function) and function not in layers:
        layers.append(function)
        if isinstance(function, functools.partial):
            function = function.func
        else:
            function = getattr(function, "__wrapped__", None)
    return layers


def _is(kind: Callable[[Any], bool], function: Any) -> bool:
    """Is it of this kind, or an object that is called by a method of this kind?"""
    return kind(function) or kind(type(function).__call__)


def _too_late(function: Callable[..., Any], result: Any) -> TypeError:
    """The error of a call that returned before its body has run; the body never will."""
    if isinstance(result, Coroutine):
        result.close()
    elif hasattr(result, "cancel"):
        result.cancel()
    return TypeError(
        f"{_name(function)} returned a {type(result).__name__}, which would run without the lock: "
        "use `with client.lock(...)` (or `async with`) where it runs"
    )


def _name(function: Any) -> str:
    return getattr(function, "__qualname__", None) or type(function).__name__
