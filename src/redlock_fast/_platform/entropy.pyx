"""Random values from the operating system."""

from libc.errno cimport errno
from libc.stdint cimport uint64_t

cdef extern from "<sys/random.h>" nogil:
    ssize_t getrandom(void*, size_t, unsigned int)


def draw_tokens(int count):
    """`count` fresh tokens: 20 bytes from the operating system each, as 40 hex digits (bytes).

    Nothing is drawn ahead, so nothing can be shared with a forked child. `getrandom(2)` with the
    GIL kept: a pair costs one call, and `os.urandom` would hand the GIL over.
    """
    cdef list tokens = []
    cdef unsigned char raw[240]
    cdef char text[40]
    cdef const char* digits = b"0123456789abcdef"
    cdef int i, j, take
    while count > 0:
        take = min(count, 12)       # up to 256 bytes the call is never interrupted or short
        if getrandom(raw, take * 20, 0) != take * 20:
            raise OSError(errno, "getrandom failed")
        for i in range(take):
            for j in range(20):
                text[2 * j] = digits[raw[20 * i + j] >> 4]
                text[2 * j + 1] = digits[raw[20 * i + j] & 15]
            tokens.append(text[:40])
        count -= take
    return tokens


def draw_jitter():
    """A fresh number from [0, 1), from the operating system.

    So there is no state that the user's `random` could share, or a forked child inherit. In C, as
    the core calls it half way through a change, where no signal handler may run.
    """
    cdef uint64_t raw
    if getrandom(&raw, sizeof(raw), 0) != sizeof(raw):
        raise OSError(errno, "getrandom failed")
    return (raw >> 11) / <double> (1 << 53)
