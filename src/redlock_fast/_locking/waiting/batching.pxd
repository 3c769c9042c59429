from libc.stdint cimport int64_t

from redlock_fast._locking.waiting.position cimport Position
from redlock_fast._locking.waiting.releases cimport ReleaseWatch
from redlock_fast._locking.waiting.wait_queue cimport QueueEntry, WaitQueue, WaitQueues
from redlock_fast._protocol.round.round cimport Round, new_round

cdef int64_t NO_TTL
