from libc.stdint cimport int64_t

cdef extern from "system.h" nogil:
    # Nanoseconds of a monotonic clock that counts through a suspend.
    int64_t clock_ns "rl_clock_ns"()
    # Sleep for a moment. Does not release the GIL.
    void nap "rl_nap"(int64_t ns)

cdef extern from "<stdint.h>" nogil:
    # Both are later than any real time. FOREVER equals `rules.FOREVER`, and adding a duration to it
    # does not overflow.
    const int64_t NEVER "INT64_MAX"
    const int64_t FOREVER "(INT64_C(1) << 62)"

cpdef int64_t now_ns() noexcept
