"""The outcomes that the client assigns or compares: one word for a master's part in a round.

Users see these words in `Report.outcome`, so they never change. The code of any other error reply
is an outcome too; `wire/error_texts.pxi` lists those. A compiled module declares the names that it
imports with `cdef str`: that saves a lookup, and they outlive its globals at exit.
"""

from typing import Final

# The server has not failed.
GRANTED: Final = "granted"  # it has granted the lock
TAKEN: Final = "taken"  # it has the lock for another holder
OURS: Final = "ours"  # the key holds our token
FOREIGN: Final = "foreign"  # the key holds another value
MISSING: Final = "missing"  # there is no such key
UNASKED: Final = "unasked"  # it was not sent the command, because it never received this lock
UNANSWERED: Final = "unanswered"  # the other masters decided the round before it replied

# Failures that the client detects.
TIMEOUT: Final = "timeout"  # no reply or connection in time
SUSPECT: Final = "suspect"  # the connection was already silent before this round
STILL_CONNECTING: Final = "connecting"  # the connection is not ready yet
REFUSED: Final = "refused"  # the connection could not be opened
UNRESOLVED: Final = "unresolved"  # DNS, the Sentinels or the Cluster's nodes gave no address
CLOSED: Final = "closed"  # the server, the network or the client closed the connection
CONNECTION_BUSY: Final = "busy"  # too many commands are in flight, or a thread is inside TLS
CONFIG: Final = "CONFIG"  # the server does not fit the client's settings, so retrying is in vain
PROTO: Final = "PROTO"  # the reply is no RESP or TLS, or does not fit the command

# Error replies.
BUSY: Final = "BUSY"  # it is running a long script
ERR: Final = "ERR"  # an error without a known code
MAXCLIENTS: Final = "MAXCLIENTS"  # it has too many connections
MISCONF: Final = "MISCONF"  # it cannot save to its disk
MOVED: Final = "MOVED"  # another node of the Cluster has the slot
NOPERM: Final = "NOPERM"  # it forbids a command or key
NOREPLICAS: Final = "NOREPLICAS"  # it has too few replicas
OOM: Final = "OOM"  # it is out of memory
QUARANTINED: Final = "QUARANTINED"  # it grants no locks until its quarantine ends
READONLY: Final = "READONLY"  # it is a replica
UNCOUNTED: Final = "UNCOUNTED"  # it has lost the counter for fencing tokens
