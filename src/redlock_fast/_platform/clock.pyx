"""The monotonic clock and the wall clock."""

from cpython.time cimport PyTime_TimeRaw


cpdef int64_t now_ns() noexcept:
    """The clock of all deadlines, in nanoseconds. It is monotonic, and counts through a suspend."""
    return clock_ns()


def wall_us():
    """Return the wall-clock time in microseconds. Only for labels and hints, as it can jump."""
    return PyTime_TimeRaw() // 1000
