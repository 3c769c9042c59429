"""Former home of the names below."""

from redlock_fast._platform.clock import now_ns
from redlock_fast._platform.entropy import draw_jitter, draw_tokens
from redlock_fast._platform.forks import generation

__all__ = ["draw_jitter", "draw_tokens", "generation", "now_ns"]
