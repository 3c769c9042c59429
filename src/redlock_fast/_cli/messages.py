"""What commands say on the standard error output. It may be closed, and changes no exit status."""

from __future__ import annotations

import os
from contextlib import suppress


def say(text: object) -> None:
    """Write it, after our name."""
    with suppress(OSError):
        os.write(2, f"redlock-fast: {text}\n".encode(errors="backslashreplace"))
