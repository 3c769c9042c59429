"""The clocks."""

from time import time_ns


cpdef int64_t now_ns() noexcept:
    """The clock of all deadlines, in nanoseconds. It is monotonic, and counts through a suspend."""
    return clock_ns()


def wall_us():
    """The time of day in microseconds, for hints only: it may be set."""
    return time_ns() // 1000
