# The handshake of a connection. See handshake.pyx for the contract.

from libc.stdint cimport int64_t

from redlock_fast._protocol.connection.dial cimport Dial
from redlock_fast._protocol.wire.wire cimport Buf, Replies, Reply

# Imported outcomes, which outlive the module's globals at exit.
cdef str CONFIG, PROTO, READONLY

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
    TRY_EVAL
    TRY_EVALSHA
    TRY_LOAD
    TRY_KILL
    LOAD

cdef class Handshake:
    cdef object options
    cdef Dial dial                  # has the credentials; None once the connection is ready
    cdef tuple quarantine
    cdef int part                   # the next group of `STEPS` to send
    cdef bint done                  # no step is left
    cdef tuple failure              # (outcome, cause, reason) if the connection has to end
    # learned from the server's replies
    cdef readonly object client_id  # the reply to CLIENT ID, or None
    cdef readonly str run_id        # the server's run ID from INFO, or ""
    cdef bint refuses_eval, refuses_evalsha, refuses_kill
    cdef dict info                  # the fields of the INFO reply that are listed in `FIELDS`
    cdef frozenset members          # the node IDs of its Cluster
    cdef object reader              # the hiredis parser for the reply to CLUSTER SLOTS
    cdef size_t read_bytes          # bytes of the CLUSTER SLOTS reply already fed to `reader`
    cdef bint uncounted             # the server is out of quarantine, and has no fence counter
    cdef int64_t quarantine_ms      # the server's remaining quarantine; 0: it is not quarantined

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
