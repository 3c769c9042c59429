# What masters tell of released locks. See subscriber.pyx for the contract.

from libc.stdint cimport int64_t

from redlock_fast._protocol.connection cimport Connection
from redlock_fast._protocol.fleet cimport Fleet
from redlock_fast._io.reactor cimport Reactor

cdef class Subscriber:
    cdef object __weakref__
    cdef readonly Fleet fleet
    cdef Reactor reactor
    cdef readonly dict lines        # by channel
    cdef list unsaid                # (verb, channel), for masters that have heard of the others
    cdef list told                  # by master: the connection that has been told of all channels,
    cdef list parsers               # ... and what parses what comes there
    cdef readonly int64_t quiet_ns  # since when there is nothing to listen for; 0: there is

    cpdef look(self)
    cdef int _tell(self) except -1
    cdef int _hear(self, int i, Connection connection, int64_t now) except -1
