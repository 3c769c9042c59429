cdef enum:
    SLOTS = 16384

cpdef int slot_of(bytes key) noexcept
cpdef frozenset members_of(rows)
cpdef bint is_same_cluster(frozenset members, frozenset known, bint strict=*) except -1
