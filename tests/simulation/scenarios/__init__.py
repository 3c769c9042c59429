"""Each subclass of `World` in a module of this package is a scenario. None is registered.

A narrow scenario reaches in a few seeds what a mix of all actions needs thousands for.
"""

import importlib
import inspect
import pkgutil

from simulation.world import World


def find():
    """All scenarios, by name."""
    modules = pkgutil.iter_modules(__path__, __name__ + ".")
    return {
        name: member
        for module in modules
        for name, member in inspect.getmembers(importlib.import_module(module.name))
        if inspect.isclass(member) and issubclass(member, World) and member.actions
    }
