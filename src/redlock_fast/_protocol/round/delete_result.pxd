# What the masters have replied to the delete of one key. `Round.delete` embeds this struct.
#
# Unlike votes, it also counts replies after the round has ended, and those to a resent delete.

from libc.stdint cimport uint32_t

cdef struct DeleteResult:
    uint32_t deleted        # bits of the masters that deleted the key
    uint32_t absent         # bits of the masters that did not have our token
    uint32_t reply_lost     # bits of the masters whose reply was lost, so the delete may run twice
    bint wanted             # other clients wait for the lock


cdef inline void note_delete_reply(DeleteResult* result, int master, bint had_token) noexcept:
    if had_token:
        result.deleted |= <uint32_t> 1 << master
    else:
        result.absent |= <uint32_t> 1 << master


cdef inline void note_lost_reply(DeleteResult* result, int master) noexcept:
    result.reply_lost |= <uint32_t> 1 << master


cdef inline uint32_t absent_before(DeleteResult* result) noexcept:
    """Bits of the masters that lacked our token even before the first delete reached them."""
    return result.absent & ~result.reply_lost
