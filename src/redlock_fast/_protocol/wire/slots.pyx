"""The hash slot of a key in a Cluster, and the identity of a Cluster."""

from libc.stdint cimport uint8_t, uint16_t
from libc.string cimport memchr

from binascii import crc_hqx

cdef uint16_t _crc[256]
_crc[:] = [crc_hqx(bytes([byte]), 0) for byte in range(256)]


cpdef int slot_of(bytes key) noexcept:
    """The CRC16 of the key, or of its first `{tag}` unless that is empty, modulo `SLOTS`."""
    cdef const char* at = key
    cdef const char* end = at + len(key)
    cdef const char* opening = <const char*> memchr(at, c'{', end - at)
    cdef const char* closing
    cdef uint16_t crc = 0
    if opening != NULL:
        closing = <const char*> memchr(opening, c'}', end - opening)
        if closing != NULL and closing > opening + 1:
            at, end = opening + 1, closing
    while at < end:
        crc = crc << 8 ^ _crc[crc >> 8 ^ <uint8_t> at[0]]
        at += 1
    return crc & SLOTS - 1


cpdef frozenset members_of(rows):
    """The node IDs in a reply to CLUSTER SLOTS. A node without one counts as the empty ID.

    Raises:
        TypeError, LookupError: the reply is malformed.
    """
    return frozenset([node[2] if len(node) > 2 else b"" for row in rows for node in row[2:]])


cpdef bint is_same_cluster(frozenset members, frozenset known, bint strict=False) except -1:
    """Does a slot table with these node IDs have at least half of the `known` ones?

    A node keeps its ID when it leaves a Cluster, so fewer prove nothing.

    Args:
        strict: more than half, which only one part of a Cluster that was split can have.
    """
    return 0 < len(known) <= 2 * len(members & known) - strict
