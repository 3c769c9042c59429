"""Prints, as JSON, what the import and a first lock change in this process: URL MODULE...

The modules are imported beforehand, so that their own effects are not counted.
"""

import atexit
import gc
import importlib
import json
import linecache
import logging
import os
import signal
import sys
import time
import warnings
from collections import Counter
from pathlib import Path

for name in sys.argv[2:]:
    importlib.import_module(name)

hooks = Counter()


def counted(kind, register):
    def count(*args, **keywords):
        hooks[kind] += 1
        return register(*args, **keywords)

    return count


# Neither registry can be read.
atexit.register = counted("exit hooks", atexit.register)
os.register_at_fork = counted("fork hooks", os.register_at_fork)
others = {name: module for name, module in sys.modules.items() if name != "__main__"}


def attributes():
    """Return the attributes of the other modules, and those of their classes."""
    found = {}
    for name, module in others.items():
        for key, value in list(vars(module).items()):
            found[f"{name}.{key}"] = value
            if isinstance(value, type) and value.__module__ == name:
                found.update({f"{name}.{key}.{each}": it for each, it in vars(value).items()})
    return found


def state():
    loggers = {"root": logging.root, **logging.root.manager.loggerDict}
    loggers = {name: each for name, each in loggers.items() if isinstance(each, logging.Logger)}
    status = Path("/proc/thread-self/status").read_text().splitlines()
    links = [os.readlink(each) for each in list(Path("/proc/self/fd").iterdir()) if each.exists()]
    return {
        "import hooks": [*map(repr, sys.meta_path + sys.path_hooks), *sys.path],
        "hooks": list(hooks.elements()),
        # The C library keeps some signals for its threads, which `valid_signals` leaves out.
        "signals": [
            f"{line[:6]} {number} {signal.getsignal(number)}"
            for line in status
            if line.startswith(("SigBlk", "SigIgn", "SigCgt"))
            for number in signal.valid_signals()
            if int(line.split()[1], 16) >> (number - 1) & 1
        ],
        "threads": ["thread" for _ in os.listdir("/proc/self/task")],
        "descriptors": [link.removeprefix("anon_inode:").split(":")[0] for link in links],
        "loggers": list(loggers),
        "logger settings": [
            f"{name}.{key}"
            for name, logger in loggers.items()
            for key, value in vars(logger).items()
            if callable(value) or (key in ("level", "handlers", "filters") and value)
        ],
        "linecache": list({name.split("/")[0] for name in linecache.cache if name[0] != "<"}),
        "settings": [
            *map(repr, [*os.environ.items(), *warnings.filters, *gc.callbacks]),
            repr((gc.isenabled(), gc.get_threshold(), sys.getswitchinterval(), sys.getprofile())),
        ],
    }


def changes(before, old_attributes):
    found, new = {}, attributes()
    for kind, items in state().items():
        counts = Counter(items)
        counts.subtract(before[kind])
        found[kind] = {item: count for item, count in counts.items() if count}
    found["replaced"] = [key for key, old in old_attributes.items() if new.get(key) is not old]
    return {kind: change for kind, change in found.items() if change}


def await_threads(count):
    """Let the threads of lookups end."""
    until = time.monotonic() + 5
    while len(os.listdir("/proc/self/task")) > count and time.monotonic() < until:
        time.sleep(0.01)


result = {}
before = state(), attributes()
package = importlib.import_module("redlock_fast")
result["import"] = changes(*before)

before = state(), attributes()
with package.Redlock(sys.argv[1]) as client, client.lock("res"):
    await_threads(2 if os.environ["REDLOCK_TLS_FALLBACK"] == "1" else 3)
    result["lock"] = changes(*before)
await_threads(1)
result["closed"] = changes(*before)

before = state(), attributes()
importlib.import_module("redlock_fast.compat.redis_lock")
result["drop-in"] = changes(*before)

result["modules"] = [
    name
    for name, module in sys.modules.items()
    if getattr(module, "__spec__", None) and not module.__name__.startswith("redlock_fast")
]
json.dump(result, sys.stdout)
