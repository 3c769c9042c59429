from libc.stdint cimport int64_t

from redlock_fast._locking.call cimport Call
from redlock_fast._locking.hold cimport Hold, new_hold
from redlock_fast._locking.request cimport Request
from redlock_fast._locking.session cimport Session
from redlock_fast._platform.threads cimport let_others_run
from redlock_fast._protocol.round.round cimport Round, new_round

cdef int64_t NO_TTL
cdef int SLICE
cdef object HELD
