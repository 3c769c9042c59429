"""The type of durations, for annotations."""

from redlock_fast._api.arguments import Milliseconds

__all__ = ["Milliseconds"]
