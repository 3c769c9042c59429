"""The ring buffer of tickets. It is plain C, because the native renewer uses it without the GIL."""


@cython.linetrace(False)
cdef bint _grow(Tickets* tickets) noexcept nogil:
    """Double the buffer. False: there is no memory."""
    cdef uint32_t i, old = 0 if tickets.slots == NULL else tickets.mask + 1
    cdef uint32_t size = 2 * old or 64
    cdef Ticket* slots = <Ticket*> realloc(tickets.slots, size * sizeof(Ticket))
    if slots == NULL:
        return False
    tickets.slots = slots
    tickets.mask = size - 1
    # Each ticket moves to its slot under the wider mask. Newest first, so that none is overwritten.
    for i in range(old):
        slots[(tickets.tail - 1 - i) & tickets.mask] = slots[(tickets.tail - 1 - i) & (old - 1)]
    return True


@cython.linetrace(False)
cdef inline Ticket* new_ticket(Tickets* tickets) noexcept nogil:
    """Append a blank ticket. NULL: there is no memory."""
    cdef Ticket* t
    if (tickets.slots == NULL or tickets.tail - tickets.head > tickets.mask) and not _grow(tickets):
        return NULL
    t = ticket_at(tickets, tickets.tail)
    memset(t, 0, sizeof(Ticket))
    tickets.tail += 1
    return t


cdef inline int push(Tickets* tickets, PyObject* round, int item, int k, int resends) except -1:
    """Append a ticket for `k` items of a round, or for a handshake step if `round` is NULL."""
    cdef Ticket* t = new_ticket(tickets)
    if t == NULL:
        raise MemoryError("no memory for a ticket")
    t.round = round
    t.item = item
    t.k = k
    t.resends = resends
    if round != NULL:
        Py_INCREF(<object> round)
    return 0


cdef inline void drop_oldest(Tickets* tickets) noexcept:
    cdef Ticket* t = ticket_at(tickets, tickets.head)
    cdef PyObject* round = t.round
    tickets.head += 1
    if t.lease != NULL:
        drop_lease(t.lease)
    if round != NULL:
        Py_DECREF(<object> round)
