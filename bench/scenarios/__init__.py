"""Every module here is one section of `python -m bench`, and of the page if it publishes a result.

A module needs no registration. It has:

- a docstring: the section's heading, a blank line, and its text on the page. Sections with the same
  heading appear under it together, with one table for their figures;
- `ORDER`, a number that places the section on the page, or None if it publishes nothing;
- `run(effort)`, which starts its own servers and yields the tables and figures of
  `bench.harness.section`. It raises if the client misbehaves.

A section goes to the internals' page, unless `FOR_USERS` in `bench.report.page` names it.

`run` gets a process of its own. Import optional packages and patch modules only inside it.
"""

import importlib
import pkgutil
from types import ModuleType


def names() -> list[str]:
    """The names of all sections."""
    return [module.name for module in pkgutil.iter_modules(__path__)]


def published() -> list[str]:
    """The names of the page's sections, in its order."""
    order = {name: load(name).ORDER for name in names()}
    return sorted((name for name in order if order[name] is not None), key=order.get)


def load(name: str) -> ModuleType:
    """The module of one section."""
    return importlib.import_module(f"{__name__}.{name}")
