"""Identifies threads and greenlets without their numbers, which later ones are given again."""

from __future__ import annotations

import sys
from threading import local
from weakref import ref

_thread = local()


def current_owner() -> object:
    """What is equal for all calls of the running thread or greenlet, and never for another's."""
    getcurrent = getattr(sys.modules.get("greenlet"), "getcurrent", None)
    if getcurrent is not None and getcurrent().parent is not None:
        return ref(getcurrent())
    return vars(_thread).setdefault("identity", object())
