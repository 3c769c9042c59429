# The handshake of a connection. See handshake.pyx for the contract.

from libc.stdint cimport int64_t

from redlock_fast._protocol.dial cimport Dial
from redlock_fast._protocol.wire cimport Buf, Replies, Reply

cdef enum StepId:   # the keys of `STEPS`
    AUTH
    PING
    SELECT
    SET_NAME
    CLIENT_ID
    INFO
    QUARANTINE
    CLUSTER_SLOTS
    KILL
    ASKING
    NEW_LOGIN

cdef class Handshake:
    cdef object options
    cdef Dial dial                  # has the credentials; None once the connection is ready
    cdef tuple quarantine
    cdef int part                   # of STEPS, the next to be sent
    cdef bint done                  # no step is left
    cdef tuple failure              # (outcome, cause) if the connection has to end; else None
    # what the server has told
    cdef readonly object client_id  # of this connection, or None
    cdef readonly str run_id        # or ""
    cdef dict info                  # those of `FIELDS` that INFO has shown
    cdef frozenset members          # the node IDs of its Cluster
    cdef object reader              # parses the reply to CLUSTER SLOTS,
    cdef size_t read_bytes          # ... and has been given this much of it
    cdef bint uncounted             # it is past its quarantine, and has no fence counter
    cdef int64_t quarantine_ms      # left of its quarantine; 0: it is in none

    cdef list next_commands(self)
    cdef int replied(self, int number, Reply reply, Replies replies) except -1
    cdef bint read_info(self, Buf* reply) except -1
    cdef bint is_standalone(self) except -1
    cdef bint may_retry(self, int number) except -1
    cdef bint _read_slots(self, Buf* reply) except -1
    cdef bytes _mode(self)
    cdef tuple _unfit(self)
    cdef str _unfit_for_quarantine(self)

cdef tuple auth_command(str username, password)
