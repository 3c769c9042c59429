cdef enum:
    SLOTS = 16384

cpdef int slot_of(bytes key) noexcept
