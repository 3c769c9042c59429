"""Cuts the bytes of one connection into whole reply lines, for the parser (rule 11)."""

cdef enum:
    MAX_PART = 64 * 1024    # the most bytes of an incomplete reply line

cdef str UNSOLICITED = "a reply to no command"
cdef bytes _HASH_HEADER = b"\n$40\r\n"      # with the end of the previous line


@cython.final
@cython.no_gc
cdef class Framer:
    """Passes whole lines to the parser `replies`, and keeps an incomplete one for the next read."""

    def __cinit__(self, Replies replies):
        self.replies = replies

    def __dealloc__(self):
        buf_free(&self.part)

    cdef inline str feed(self, const char* p, size_t n, int64_t due):
        """Accept at least one byte. Returns why the input is invalid, or None.

        Args:
            due: how many replies are outstanding.
        """
        if self.reads_hashes:
            return self._feed_hashes(p, n, due)
        if not self.part.n and p[n - 1] == c'\n':
            return self._add_lines(p, n, due)
        return self._feed_part(p, n, due)

    cdef int keep(self, const char* p, size_t n) except -1:
        """Append bytes to `part` without looking at them."""
        if buf_put(&self.part, p, n) != 0:
            raise MemoryError("no memory for a reply")
        return 0

    cdef inline str _add_lines(self, const char* p, size_t n, int64_t due):
        cdef int lines = self.replies.add(p, n)
        self.lines = max(lines, 0)
        if lines > due:
            return UNSOLICITED      # so the other lines cannot be trusted either
        return self.replies.text if lines < 0 else None

    cdef str _feed_hashes(self, const char* p, size_t n, int64_t due):
        """Turn the two lines of each reply to SCRIPT LOAD into two status replies.

        The number of lines must stay, because waiting threads are woken by it.
        """
        self.keep(p, n)
        cdef bytes data = (b"\n" + self.part.p[:self.part.n]).replace(_HASH_HEADER, b"\n+\r\n+")
        cdef Py_ssize_t last = data.rfind(b"\n")
        cdef bint is_split = due and _HASH_HEADER.startswith(data[last:])
        cdef Py_ssize_t end = last + 1 if is_split else len(data)
        self.part.n = 0
        fault = self._feed_part(<const char*> data + 1, end - 1, due) if end > 1 else None
        self.keep(<const char*> data + end, len(data) - end)    # the start of a header
        return fault

    cdef str _feed_part(self, const char* p, size_t n, int64_t due):
        cdef bint joined = self.part.n > 0
        cdef size_t whole
        cdef str fault = None
        if joined:
            self.keep(p, n)
            p = self.part.p
            n = self.part.n
        whole = n
        while whole and p[whole - 1] != c'\n':
            whole -= 1
        if n - whole > MAX_PART:
            return "a line longer than 64 KiB"
        if whole == 0 and not due:
            return UNSOLICITED
        if whole < n and is_invalid_prefix(p + whole, n - whole):
            # This line may never end: a TLS alert, for example, has no line feed.
            return describe_invalid(p + whole, n - whole)
        if whole:
            fault = self._add_lines(p, whole, due)
        if joined:
            memmove(self.part.p, p + whole, n - whole)
            self.part.n = n - whole
        elif whole < n:
            self.keep(p + whole, n - whole)
        return fault
