"""`_platform.parameters` finds the same parameters as `inspect`, for each kind of callable."""

import functools
import inspect
import itertools
import types

import pytest

from redlock_fast._platform.parameters import signature


def plain(a, b=1, *c, d=2, **e): ...


class Methods:
    def __init__(self, a, b=1): ...

    def __call__(self, a, b=1): ...

    @classmethod
    def of_class(cls, a): ...

    partial = functools.partialmethod(__call__, b=2)


class StaticCall:
    __call__ = staticmethod(plain)


class PartialCall:
    __call__ = functools.partialmethod(Methods.__call__, b=2)


def with_text_signature(*args): ...


with_text_signature.__text_signature__ = "(a, b=1)"

CALLABLES = {
    "function": plain,
    "partial": functools.partial(plain, 1, d=3),
    "cached": functools.cache(plain),
    "class": Methods,
    "instance": Methods(1),
    "method": Methods(1).__call__,
    "class method": Methods.of_class,
    "partial method": Methods(1).partial,
    "unbound partial method": Methods.partial,
    "static __call__": StaticCall(),
    "partial __call__": PartialCall(),
    "built-in": divmod,
    "text signature": with_text_signature,
}


class Opaque:
    def __init__(self, function):
        self.function = function

    def __call__(self, *args, **kwargs): ...


class Forwarding(Opaque):
    def __getattr__(self, name):
        return getattr(self.function, name)


class Proxy(Forwarding):
    """Also passes `isinstance` as its function, as the proxies of tracers do."""

    @property
    def __class__(self):
        return self.function.__class__


WRAPPERS = {
    "none": lambda function: function,
    "closure": lambda function: functools.wraps(function)(lambda *args, **kwargs: None),
    "opaque": Opaque,
    "updated": lambda function: functools.update_wrapper(Opaque(function), function),
    "forwarding": Forwarding,
    "proxy": Proxy,
    "partial": functools.partial,
    "cache": functools.cache,
    "bound": lambda function: types.MethodType(function, 1),
    "static": staticmethod,
}


def outcome(signature_of, function):
    try:
        return signature_of(function)
    except (TypeError, ValueError) as error:
        return type(error)


@pytest.mark.parametrize("kind", CALLABLES)
def test_the_signature_equals_that_of_inspect_under_any_two_wrappers(kind):
    different = []
    for outer, inner in itertools.product(WRAPPERS, repeat=2):
        function = WRAPPERS[outer](WRAPPERS[inner](CALLABLES[kind]))
        if outcome(signature, function) != outcome(inspect.signature, function):
            different.append((outer, inner))
    assert not different


def forward(function, *args, **kwargs): ...


def test_a_partial_that_is_named_after_its_method_has_no_self():
    """Django's `method_decorator` gives this to a decorator."""
    function = functools.wraps(Methods.__call__)(functools.partial(Methods(1).__call__))
    assert str(signature(function)) == "(a, b=1)"


@pytest.mark.parametrize(
    "partial",
    [
        functools.partial(forward, plain),
        functools.partial(plain, 1),
        functools.partial(plain, d=3),
        functools.partial(forward),
    ],
)
def test_any_other_partial_has_the_parameters_of_the_function_that_it_is_named_after(partial):
    assert signature(functools.wraps(plain)(partial)) == inspect.signature(plain)
