"""Encodes RESP commands into buffers, and parses complete reply lines. Parsing needs the GIL.

hiredis gives equal Python values for different replies (`+OK` and `$2 OK`, `:1` and a boolean), so
each line's type byte is checked before hiredis gets it. Only RESP2 is supported. Every expected
reply is a single line, so a bulk string, an array or a push is a protocol error here, and nothing
larger than a line is ever buffered.

This module does no I/O, reads no clock, and does not know which command a reply belongs to.
"""

cimport cython
from cpython.bytearray cimport PyByteArray_AS_STRING
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.object cimport PyObject
from libc.stdlib cimport free, realloc
from libc.string cimport memchr, memcmp, memcpy, memmove

import hiredis

from redlock_fast._protocol import scripts

include "buffer.pxi"
include "encoding.pxi"
include "error_texts.pxi"

cdef extern from "Python.h":
    int PyByteArray_Resize(object bytearray, Py_ssize_t size) except -1
    object PyObject_Call(object function, object arguments, PyObject* keywords)

cdef enum:
    # A longer line ends the connection (rule 11 of docs/safety.md). Redis' errors are far shorter.
    MAX_LINE = 64 * 1024
    MAX_TEXT = 1024     # only this many characters of a server's error are examined

_MORE = object()    # `gets()` returns this for incomplete input; its default, False, is ambiguous


@cython.final
cdef class Replies:
    """Turns whole lines of any number of connections into replies.

    `begin()` starts a batch of replies. `add(p, n)` takes complete lines of one connection, and
    returns their number, or -2 if one is invalid (`text` says why, and none is added). `parse()`
    feeds the batch to hiredis. Then `next()` returns the replies in order. After a MALFORMED
    reply, `skip()` discards the remaining replies of that connection.
    """

    def __cinit__(self):
        self.kind = ""
        self.text = ""
        self._lines = bytearray()
        self._feed_arguments = (self._lines,)
        self._renew()

    cdef int _renew(self) except -1:
        """Replace the hiredis reader, which cannot be used again after a protocol error."""
        reader = hiredis.Reader(notEnoughData=_MORE)
        self._feed = reader.feed
        self._gets = reader.gets
        self._unread = 0
        return 0

    cdef int begin(self) except -1:
        self._size = self._count = 0
        return self._renew() if self._unread else 0     # an exception left replies unread

    cdef int add(self, const char* p, size_t n) except -1:
        cdef const char* end = p + n
        cdef const char* at = p
        cdef const char* nl
        cdef int lines = 0
        while at < end:
            nl = <const char*> memchr(at, c'\n', end - at)
            if nl == NULL or nl - at >= MAX_LINE:
                self.text = "a line longer than 64 KiB"
                return -2
            if is_invalid_prefix(at, nl - at):
                self.text = describe_invalid(at, nl - at)
                return -2
            if nl[-1] != c'\r':     # hiredis would read on, into another connection's line
                self.text = "a line feed inside a reply"
                return -2
            lines += 1
            at = nl + 1
        PyByteArray_Resize(self._lines, self._size + n)
        memcpy(PyByteArray_AS_STRING(self._lines) + self._size, p, n)
        self._size += n
        self._count += lines
        return lines

    cdef int parse(self) except -1:
        if self._count:
            self._unread = self._count
            PyObject_Call(self._feed, self._feed_arguments, NULL)
        return 0

    cdef Reply next(self) except? MALFORMED:
        cdef object value = _MORE
        try:
            value = self._gets()
            self._unread -= 1
        except hiredis.ProtocolError:
            self.skip(1)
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
            # Avoid str(value), which can run signal handlers. An exception here would end every
            # connection that has unhandled replies in this batch.
            text = value.args[0]
            text = (text if type(text) is str else str(value))[:MAX_TEXT]
            self.kind = error_kind(text)
            self.text = error_text(self.kind, text)
            self.is_withheld = _known_text(self.kind, text) is None
            self.redirect = text if self.kind in ("MOVED", "ASK") else None
            self.integer = _ms_left(text) + 1 if self.kind == "QUARANTINED" else 0
            return ERROR
        self.text = "malformed reply"
        return MALFORMED

    cdef int skip(self, int count) except -1:
        """Discard the next `count` replies, which may be malformed."""
        cdef int left = self._unread - count
        if count:
            self._renew()
            self._unread = left
            self._feed(self._lines.split(b"\n", self._count - left)[-1])
        return 0


cdef bint is_invalid_prefix(const char* p, size_t n) noexcept:
    """Do the first `n` bytes of a line, without its line feed, rule out every expected reply?"""
    if n == 0:
        return True
    if p[0] == c'$':
        return n > 1 and p[1] != c'-'
    return p[0] != c'+' and p[0] != c':' and p[0] != c'-'
