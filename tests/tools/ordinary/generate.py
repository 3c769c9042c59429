"""Turn signatures and tables of values into cases.

A scenario is a short program that calls some public members. Each of its cases gives one parameter
one value, by keyword or by position, or picks random values for all parameters. Random choices are
seeded with the names of the scenario and the member, so two builds of the library run the same
cases wherever their signatures agree.
"""

import functools
import importlib
import inspect
import random
from collections.abc import Callable
from dataclasses import dataclass, field

MIXES = 4  # the number of cases per member and state that choose random values for all parameters
BOOLS = (False, True)
SCENARIOS = []


@dataclass(frozen=True)
class Made:
    """An argument value that `make(trial)` creates, with a label for the case's name.

    Used for values that depend on the trial, or that have no stable `repr`.
    """

    label: str
    make: Callable

    def __repr__(self):
        return f"<{self.label}>"


@dataclass(eq=False)
class Api:
    """A public module, and the argument values to test it with.

    Attributes:
        values: maps "parameter" or "Member.parameter" to its values. A required parameter gets
            the first value, unless the case chooses another.
        long_values: a table like `values` for each lock state, used by the long-running cases.
        always: optional parameters that are treated as required.
        forwards: maps a member that takes `**kwargs` to the member that it passes them to.
        unit: the module's unit for durations, in seconds.
        subclassed: use redis-py clients that override a method, so that the drop-in must send its
            commands through them.
    """

    name: str
    module: str
    values: dict
    long_values: dict = field(default_factory=dict)
    always: tuple = ()
    forwards: dict = field(default_factory=dict)
    unit: float = 1
    awaited: bool = False
    subclassed: bool = False

    def find(self, member):
        """The function or class, or None if this build lacks it."""
        try:
            module = importlib.import_module(self.module)
            return functools.reduce(getattr, member.split("."), module)
        except ModuleNotFoundError, AttributeError:
            return None


@functools.cache
def parameters(api, member):
    found = api.find(api.forwards.get(member, member))
    if inspect.isclass(found) and inspect.isfunction(found.__init__):
        found = found.__init__  # `inspect.signature` of the class might report `__new__` instead
    return {
        name: each
        for name, each in inspect.signature(found).parameters.items()
        if name != "self" and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
    }


def values_of(table, member, name):
    return table.get(f"{member}.{name}", table.get(name, ()))


@dataclass(frozen=True)
class Scenario:
    program: Callable
    api: Api
    member: str
    states: tuple
    long_states: tuple


def scenario(apis, members, states=("free",), long=()):
    """Return a decorator that registers `async def program(trial)` as a scenario.

    `members` names the functions, classes and methods that it tests, separated by spaces. `states`
    and `long` list the lock's initial states, such as "held", for quick and for long-running cases.
    """

    def register(program):
        SCENARIOS.extend(
            Scenario(program, api, member, states, long)
            for api in apis
            for member in members.split()
            if api.find(member)
        )
        return program

    return register


@dataclass(frozen=True)
class Case:
    scenario: Scenario
    state: str
    chosen: dict
    by_position: bool = False
    long: bool = False

    def __str__(self):
        of = self.scenario
        values = ", ".join(f"{name}={value!a}" for name, value in self.chosen.items())
        style = "long" if self.long else "position" if self.by_position else "keyword"
        return f"{of.api.name}/{of.program.__name__}/{of.member}({values})/{style}/{self.state}"


def draw(values, of, *seed):
    return random.Random(f"{of.api.name} {of.program.__name__} {of.member} {seed}").choice(values)


def quick_cases(of, brief):
    """Yield a scenario's quick cases.

    With `brief`, each way of passing a parameter gets only one value and one lock state.
    """
    found = parameters(of.api, of.member)
    table = {name: each for name in found if (each := values_of(of.api.values, of.member, name))}

    def some(values, name):
        return [draw(values, of, name, len(values))] if brief else values

    for state in some(of.states, ""):
        yield Case(of, state, {})
    for name, values in table.items():
        for state in some(of.states, name):
            for value in some(values, name):
                yield Case(of, state, {name: value})
            if found[name].kind is not inspect.Parameter.KEYWORD_ONLY:
                yield Case(of, state, {name: draw(values, of, name, state)}, by_position=True)
    for state in of.states if len(table) > 1 and not brief else ():
        for mix in range(MIXES):
            drawn = {name: draw(values, of, name, state, mix) for name, values in table.items()}
            yield Case(of, state, drawn, by_position=bool(mix % 2))


def long_cases(of):
    for state in of.long_states:
        for name in parameters(of.api, of.member):
            for value in values_of(of.api.long_values.get(state, {}), of.member, name):
                yield Case(of, state, {name: value}, long=True)


def cases(long, brief):
    """Map names to cases. The long cases come first, so that the others run while they wait."""
    found = [case for of in SCENARIOS if long for case in long_cases(of)]
    for of in SCENARIOS:
        if not (brief and of.api.subclassed):
            found += quick_cases(of, brief)
    return {str(case): case for case in found}
