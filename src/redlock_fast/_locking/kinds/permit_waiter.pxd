from redlock_fast._locking.hold cimport Hold
from redlock_fast._locking.waiting.polls cimport looks_free
from redlock_fast._locking.waiting.releases cimport ReleaseWatch
from redlock_fast._locking.waiting.wait_queue cimport WaitQueue
from redlock_fast._locking.waiting.waiter cimport Waiter
from redlock_fast._protocol.round.round cimport Round


cdef class PermitWaiter(Waiter):
    cdef public int limit

    cdef Hold _new_attempt(self, name, bytes key)
    cdef bint _ends_with(self, Round round, long long now) except -1
    cdef _claim_first(self, WaitQueue queue, long long now)
    cdef _schedule_poll(self, WaitQueue queue, Round round, long long now)
