"""Bytes to and from the masters: commands are appended to buffers, whole lines become replies.

Given resources, tokens and times, writes RESP commands into a `Buf`. Given whole lines that a
master sent, says reply by reply what each is. Driven by `connection`, under the GIL.

hiredis parses, but gives equal Python values for different replies (`+OK` and `$2 OK`, `:1` and a
boolean), so the first byte of each line is looked at before anything is fed: the type comes before
the value. RESP2 only. Every reply a lock client expects is a single line, so a bulk string, an
array or a push is a breach of protocol here, and nothing larger than a line is ever buffered.
Nearly all replies are one of a few constant lines. While only those arrive, they are compared
instead of parsed, which saves a sixth of the instructions of an acquire and release.

Never: system calls, clocks, knowledge of what a command was for.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdlib cimport free, realloc
from libc.string cimport memchr, memcmp, memcpy, memmove

import hiredis

from redlock_fast._protocol import scripts

include "buffer.pxi"
include "encoding.pxi"
include "error_texts.pxi"

cdef enum:
    # A longer line ends the connection (rule 11 of docs/design.md). Redis' errors are far shorter.
    MAX_LINE = 64 * 1024
    MAX_TEXT = 1024     # what is looked at of a server's error
    HEADER = 16         # room for "*4294967295\r\n"

_MORE = object()    # what gets() returns when it wants more bytes; False would also be a value


cdef inline size_t _constant(const char* p, size_t n) noexcept:
    """The length of `+OK`, `$-1` or a one-digit integer that these bytes begin with; else 0."""
    if n >= 4 and p[0] == c':':
        return 4 if c'0' <= p[1] <= c'9' and memcmp(p + 2, b"\r\n", 2) == 0 else 0
    if n >= 5 and (memcmp(p, b"+OK\r\n", 5) == 0 or memcmp(p, b"$-1\r\n", 5) == 0):
        return 5
    return 0


@cython.final
cdef class Replies:
    """Turns whole lines of any number of connections into replies.

    `begin()` starts a look. `add(p, n)` is given bytes of one connection that end with a line feed,
    and returns how many replies they hold, or -2 when a first byte or a length breaks the protocol
    (`text` says how, and none of them counts). `parse()` has hiredis parse all that was added: as
    one array, so that it costs two calls whatever the number of replies. Then `next()` hands them
    out in order; after an ODD one `skip()` passes over the rest of that connection's.
    """

    def __cinit__(self):
        self.kind = ""
        self.text = ""
        self._renew()

    def __dealloc__(self):
        buf_free(&self._chunk)

    cdef int _renew(self) except -1:
        # After an error hiredis keeps answering with it: a reader is never resumed, but replaced.
        self._reader = hiredis.Reader(notEnoughData=_MORE)
        self._feed = self._reader.feed
        self._gets = self._reader.gets
        return 0

    cdef int begin(self) except -1:
        self._chunk.n = HEADER
        self._at = HEADER
        self._count = 0
        self._unusual = False
        self._taken = 0
        self._values = None
        if buf_reserve(&self._chunk, 0) != 0:
            raise MemoryError("no memory for replies")
        return 0

    cdef int add(self, const char* p, size_t n) except -1:
        cdef const char* end = p + n
        cdef const char* at = p
        cdef const char* nl
        cdef int lines = 0
        cdef size_t length
        while at < end:
            length = _constant(at, end - at)
            if length:
                lines += 1
                at += length
                continue
            self._unusual = True
            nl = <const char*> memchr(at, c'\n', end - at)
            if nl == NULL or nl - at >= MAX_LINE:
                self.text = "a line longer than 64 KiB"
                return -2
            if odd_start(at, nl - at):
                self.text = odd_text(at, nl - at)
                return -2
            lines += 1
            at = nl + 1
        if buf_put(&self._chunk, p, n) != 0:
            raise MemoryError("no memory for replies")
        self._count += lines
        return lines

    cdef int parse(self) except -1:
        cdef char* head
        cdef char digits[24]
        cdef size_t width
        cdef object values
        if self._count == 0 or not self._unusual:
            return 0
        width = _lay_number(digits, self._count) - digits
        head = self._chunk.p + HEADER - width - 3
        head[0] = c'*'
        _lay(head + 1, digits, width)
        _lay(head + 1 + width, b"\r\n", 2)
        try:
            self._feed(PyBytes_FromStringAndSize(head, self._chunk.p + self._chunk.n - head))
            values = self._gets()
            # As many replies as lines: each took one, and nothing is left over.
            if type(values) is list and len(<list> values) == self._count:
                self._values = values
                return 0
        except hiredis.ProtocolError:
            pass
        # One line is malformed: next() finds out which, one line at a time.
        self._renew()
        return 0

    cdef object _one(self, const char* p, size_t n):
        """Parse a single line; _MORE when it is not one reply."""
        cdef object value
        try:
            self._feed(PyBytes_FromStringAndSize(p, n))
            value = self._gets()
            if value is not _MORE and not self._reader.has_data():
                return value
            self.text = "a line feed inside a reply"
        except hiredis.ProtocolError:
            self.text = "malformed reply"
        self._renew()
        return _MORE

    cdef Reply next(self) except? ODD:
        cdef const char* at = self._chunk.p + self._at
        if self._unusual:
            return self._next_parsed()
        if at[0] == c':':
            self._at += 4
            self.integer = at[1] - c'0'
            return INTEGER
        self._at += 5
        return OK if at[0] == c'+' else NIL

    cdef Reply _next_parsed(self) except? ODD:
        cdef const char* at
        cdef const char* nl
        cdef object value
        if self._values is not None:
            value = self._values[self._taken]
        else:
            at = self._chunk.p + self._at
            nl = <const char*> memchr(at, c'\n', self._chunk.n - self._at)
            self._at += nl + 1 - at
            value = self._one(at, nl + 1 - at)
            if value is _MORE:
                self._taken += 1
                return ODD
        self._taken += 1
        if type(value) is int:
            self.integer = value
            return INTEGER
        if value is None:
            return NIL
        if type(value) is bytes:
            if PyBytes_GET_SIZE(value) == 2 and memcmp(PyBytes_AS_STRING(value), b"OK", 2) == 0:
                return OK
            self.text = "unexpected status reply"
            self.status = value
            return STATUS
        if isinstance(value, hiredis.ReplyError):
            # Not str(value), which lets signal handlers run: what one raises here would cost every
            # connection that this look has bytes of.
            text = value.args[0]
            text = (text if type(text) is str else str(value))[:MAX_TEXT]
            self.kind = error_kind(text)
            self.text = error_text(self.kind, text)
            self.is_withheld = _known_text(self.kind, text) is None
            self.redirect = text if self.kind in ("MOVED", "ASK") else None
            self.integer = _ms_left(text) + 1 if self.kind == "QUARANTINED" else 0
            return ERROR
        self.text = "malformed reply"
        return ODD

    cdef int skip(self, int count) except -1:
        """Pass over `count` replies."""
        cdef const char* at
        cdef const char* nl
        self._taken += count
        while count > 0:
            at = self._chunk.p + self._at
            nl = <const char*> memchr(at, c'\n', self._chunk.n - self._at)
            self._at += nl + 1 - at
            count -= 1
        return 0


cdef bint odd_start(const char* p, size_t n) noexcept:
    """Can a line that starts so be none of the replies a lock client expects?

    `n` is what is there of the line, its end not included.
    """
    if n == 0:
        return True
    if p[0] == c'$':
        return n > 1 and p[1] != c'-'
    return p[0] != c'+' and p[0] != c':' and p[0] != c'-'
