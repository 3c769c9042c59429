"""A growing buffer of bytes. It is plain C, so it can be used without the GIL."""


@cython.linetrace(False)
cdef int buf_reserve(Buf* b, size_t more) noexcept nogil:
    """Make room for `more` bytes; -1 when there is no memory (the buffer is as before)."""
    cdef size_t cap = b.cap
    cdef char* p
    if b.n + more <= cap:
        return 0
    cap = 512 if cap == 0 else cap * 2
    while cap < b.n + more:
        cap *= 2
    p = <char*> realloc(b.p, cap)
    if p == NULL:
        return -1
    b.p = p
    b.cap = cap
    return 0


@cython.linetrace(False)
cdef int buf_replace(Buf* b, size_t at, size_t n, Buf* other) noexcept nogil:
    """Replace `n` bytes from `at` with those of `other`; -1: there is no memory."""
    if other.n != n:
        if buf_reserve(b, other.n) != 0:
            return -1
        memmove(b.p + at + other.n, b.p + at + n, b.n - at - n)
        b.n += other.n - n
    memcpy(b.p + at, other.p, other.n)
    return 0


@cython.linetrace(False)
cdef void buf_free(Buf* b) noexcept nogil:
    free(b.p)
    b.p = NULL
    b.n = 0
    b.cap = 0
