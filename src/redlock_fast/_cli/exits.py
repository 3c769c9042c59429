"""Keep the exit status meaningful: after a signal, and with closed or broken standard streams."""

from __future__ import annotations

import io
import os
import signal
import sys
from contextlib import suppress

from redlock_fast._cli.statuses import SIGNALLED

SIGPIPE = getattr(signal, "SIGPIPE", 13)  # Windows has none, but gets the same exit status


def die_of(number: int) -> int:
    """Exit by a signal: only then does a shell end its script, and systemd count a success.

    Returns an exit status where that is impossible: on Windows, and as process 1 of a container.
    """
    if sys.platform != "win32":
        import resource

        resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
        with suppress(OSError):  # it cannot be caught, or the C library reserves it
            signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    return SIGNALLED + number


def prepare_streams() -> None:
    """Send closed standard streams to the null device, and let the output accept any text."""
    # Otherwise sockets would get their numbers.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    # Not descriptors 1 and 2: an import may have opened a file there, as libffi does.
    sys.stdout = sys.stdout or _null_stream()
    sys.stderr = sys.stderr or _null_stream()
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def drop_unwritable_output() -> None:
    """Close streams that cannot be flushed, or Python would replace the exit status with 120."""
    for stream in sys.stdout, sys.stderr:
        try:
            stream.flush()
        except OSError:
            with suppress(OSError):
                stream.close()


def _null_stream() -> io.TextIOWrapper:
    return open(os.open(os.devnull, os.O_WRONLY), "w", errors="replace", closefd=False)
