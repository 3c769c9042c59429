"""Random values, drawn from the operating system at each use.

Nothing is buffered, so a forked child or a restored snapshot of a virtual machine never repeats a
token. Unlike `os.urandom`, these functions keep the GIL and run no signal handler.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint64_t
from libc.string cimport memcpy

cdef extern from "system.h" nogil:
    bint rl_random(void* to, size_t size)       # at most 256 bytes

cdef enum:
    TOKEN_BYTES = 20
    TOKENS_PER_CALL = 12

cdef bytes _HEX_PAIRS = bytes(range(256)).hex().encode()


cdef inline int _fill(void* to, size_t size) except -1:
    if not rl_random(to, size):
        raise OSError("the operating system gives no random bytes")
    return 0


cdef inline bytes _hex(const unsigned char* raw):
    cdef bytes token = PyBytes_FromStringAndSize(NULL, 2 * TOKEN_BYTES)
    cdef char* text = PyBytes_AS_STRING(token)
    cdef const char* pairs = PyBytes_AS_STRING(_HEX_PAIRS)
    cdef size_t i
    for i in range(<size_t> TOKEN_BYTES):
        memcpy(text + 2 * i, pairs + 2 * <size_t> raw[i], 2)
    return token


cpdef bytes draw_token():
    """A fresh token: 20 random bytes as 40 hex digits."""
    cdef unsigned char raw[TOKEN_BYTES]
    _fill(raw, TOKEN_BYTES)
    return _hex(raw)


cpdef list draw_tokens(Py_ssize_t count):
    """`count` fresh tokens, with fewer system calls than `draw_token` would make."""
    cdef unsigned char raw[TOKENS_PER_CALL * TOKEN_BYTES]
    cdef Py_ssize_t i, take
    cdef list tokens = []
    while count > 0:
        take = min(count, TOKENS_PER_CALL)
        _fill(raw, take * TOKEN_BYTES)
        for i in range(take):
            tokens.append(_hex(raw + i * TOKEN_BYTES))
        count -= take
    return tokens


def draw_jitter():
    """A random number from [0, 1)."""
    cdef uint64_t raw
    _fill(&raw, sizeof(raw))
    return (raw >> 11) / 9007199254740992.0     # 2 ** 53
