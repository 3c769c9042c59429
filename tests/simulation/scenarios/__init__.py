"""Scenarios: the subclasses of `World` in this package, which are discovered automatically.

A narrow scenario reaches a rare state within a few seeds, where a mix of all actions would need
thousands.
"""

import importlib
import inspect
import pkgutil

from simulation.scheduler import World


def find():
    """All scenarios, by name."""
    modules = pkgutil.iter_modules(__path__, __name__ + ".")
    return {
        name: member
        for module in modules
        for name, member in inspect.getmembers(importlib.import_module(module.name))
        if inspect.isclass(member) and issubclass(member, World) and member.actions
    }
