# Encoding of commands and parsing of replies. See wire.pyx.

cimport cython
from libc.stdint cimport int64_t
from libc.string cimport memcpy

cdef enum:
    BULK_ROOM = 32  # bytes that `put_bulk` reserves for RESP framing


cdef struct Buf:
    char* p         # owned; NULL while cap is 0
    size_t n        # bytes in use
    size_t cap      # bytes allocated


cdef int buf_reserve(Buf* b, size_t more) noexcept nogil
cdef int buf_replace(Buf* b, size_t at, size_t n, Buf* other) noexcept nogil
cdef void buf_free(Buf* b) noexcept nogil

cdef int put_length(Buf* b, int words) noexcept nogil
cdef int put_bulk(Buf* b, const char* p, size_t n) noexcept nogil
cdef int put_number(Buf* b, int64_t value) noexcept nogil
cdef int put_set(Buf* b, bytes key, bytes token, int64_t ttl_ms) except -1
cdef int put_script(
    Buf* b, Buf* call, bytes key, bytes token, int64_t arg_ms, int64_t more=*
) except -1
cdef int put_command(Buf* b, tuple words) except -1

cpdef str error_kind(str text)
cpdef str error_text(str kind, str text)
cdef bint is_invalid_prefix(const char* p, size_t n) noexcept
cdef str describe_invalid(const char* p, size_t n)


# The type of a reply. MALFORMED: malformed, or of a type that no lock command returns.
cdef enum Reply:
    MALFORMED = 0
    OK = 1          # +OK
    STATUS = 2      # a simple string other than +OK
    NIL = 3         # the null bulk string, $-1
    INTEGER = 4     # the value is in `Replies.integer`
    ERROR = 5       # described by `Replies.kind` and `Replies.text`


cdef class Replies:
    cdef object _feed, _gets        # the methods of a `hiredis.Reader`
    cdef tuple _feed_arguments
    cdef bytearray _lines           # the reply lines added since `begin`, from all connections
    cdef size_t _size               # bytes in use in `_lines`; `begin` resets it to 0
    cdef int _count                 # the number of lines in `_lines`
    cdef int _unread                # lines that were fed to hiredis, and not returned by it yet
    cdef readonly int64_t integer   # the last integer reply, or the ms left in a QUARANTINED error
    cdef str redirect               # text of the last MOVED or ASK; never to be shown
    cdef bytes status               # text of the last STATUS
    cdef readonly str kind          # kind of the last ERROR
    cdef readonly str text          # the message for the last error or invalid reply
    cdef bint is_withheld           # the last error has no known phrase, so `text` is generic
    cdef int begin(self) except -1
    cdef int add(self, const char* p, size_t n) except -1
    cdef int parse(self) except -1
    cdef Reply next(self) except? MALFORMED
    cdef int skip(self, int count) except -1
    cdef int _renew(self) except -1


@cython.linetrace(False)
cdef inline int buf_put(Buf* b, const char* p, size_t n) noexcept nogil:
    if b.n + n > b.cap and buf_reserve(b, n) != 0:
        return -1
    memcpy(b.p + b.n, p, n)
    b.n += n
    return 0
