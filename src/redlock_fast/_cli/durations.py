"""Durations as a shell user writes them: `30s`, `500ms`, `2m`, `1h`."""

from __future__ import annotations

import argparse
import re
from datetime import timedelta

_UNITS = {"ms": "milliseconds", "s": "seconds", "m": "minutes", "h": "hours"}


def duration(text: str) -> timedelta:
    """A number and its unit. For the `type` of an argument.

    A number alone is refused: the Python API means milliseconds by it, and `sleep` seconds.
    """
    match = re.fullmatch(r"(\d+(?:\.\d+)?)(ms|s|m|h)", text, re.ASCII)
    if match is None:
        raise argparse.ArgumentTypeError(
            f"{text!r} is no duration: write a number with its unit, as in 500ms, 30s, 2m or 1h"
        )
    try:
        return timedelta(**{_UNITS[match[2]]: float(match[1])})
    except OverflowError:
        raise argparse.ArgumentTypeError(f"{text} is too long") from None
