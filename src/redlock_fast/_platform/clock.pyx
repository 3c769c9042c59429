"""The clocks."""

from time import time_ns

cimport cython

cdef extern from "<time.h>" nogil:
    int CLOCK_MONOTONIC
    int CLOCK_BOOTTIME
    int clock_gettime(int, timespec*)
    int nanosleep(const timespec*, timespec*)


cdef int64_t clock_ns() noexcept nogil:
    """Nanoseconds of a monotonic clock that runs through a suspend."""
    cdef timespec ts
    clock_gettime(CLOCK_BOOTTIME, &ts)
    return <int64_t> ts.tv_sec * 1_000_000_000 + ts.tv_nsec


cpdef int64_t now_ns() noexcept:
    """The clock of all deadlines, in whole nanoseconds (`CLOCK_BOOTTIME`)."""
    return clock_ns()


def wall_us():
    """The time of day in microseconds, for hints only: it may be set."""
    return time_ns() // 1000


@cython.linetrace(False)
cdef timespec monotonic(int64_t after_ns) noexcept nogil:
    """A time of the clock that waits of the C library take: so long from now."""
    cdef timespec ts
    cdef int64_t at
    clock_gettime(CLOCK_MONOTONIC, &ts)
    at = <int64_t> ts.tv_sec * 1_000_000_000 + ts.tv_nsec + max(after_ns, 0)
    ts.tv_sec = at // 1_000_000_000
    ts.tv_nsec = at % 1_000_000_000
    return ts
