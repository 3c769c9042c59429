from libc.stdint cimport int64_t

from redlock_fast._locking.renewal.expiry cimport Expiry
from redlock_fast._locking.hold cimport Hold
from redlock_fast._locking.session cimport Session
from redlock_fast._protocol.round.rules cimport ns_of

cdef class Batch:
    cdef readonly tuple group
    cdef readonly list holds
    cdef readonly int64_t deadline_ns, taken_ns, check_ns
    cdef readonly object plan

cdef Expiry _tracked_expiry(Session session, Hold hold, long long now)
cdef bint _is_to_renew(Session session, Hold hold, long long now) except -1
