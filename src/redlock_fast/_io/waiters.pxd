from libc.stdint cimport int64_t

from redlock_fast._io.reactor cimport Reactor
from redlock_fast._platform.threads cimport Semaphore
from redlock_fast._protocol.fleet cimport Fleet
from redlock_fast._protocol.round cimport MAX_MASTERS

# One waiting thread. Guarded by the reactor's mutex.
cdef struct Waiter:
    Semaphore sem
    int want            # masters that must have reached their mark
    int64_t mark[MAX_MASTERS]   # replies of a master; -1: nothing is awaited there
    bint linked         # it is among the followers
    bint promoted       # it is the leader now
    bint notified          # it is to look, whatever has arrived
    Waiter* before      # among the followers
    Waiter* after       # ... or those to be woken, or the spare ones

cdef void wake_chain(Waiter* chain) noexcept nogil

cdef class Waiters:
    cdef readonly Fleet fleet
    cdef Reactor reactor
    cdef public int64_t tick_ns     # a waiting thread wakes so often for signals
    cdef public bint keep_gil       # see `_wait_in_thread`
    # with the GIL
    cdef int64_t gil_delay_ns       # moving average of the time to get the GIL back
    cdef int gil_credit             # waits that may keep it before that is measured again
    cdef int gil_misses             # consecutive waits that kept it in vain
    # with the mutex
    cdef bint leading               # a thread waits for the sockets
    cdef Waiter* leader             # ... this one, while it does
    cdef int64_t taken_ns           # what was due then is seen to by a thread that was the leader
    cdef Waiter* first              # the followers
    cdef Waiter* last

    cdef void _wait_in_thread(self, Waiter* w, int64_t now, bint brief) noexcept
    # without lock and mutex
    cdef void _wait(self, Waiter* w, int64_t until) noexcept nogil
    # with the mutex
    cdef bint _lead(self, Waiter* w, int64_t until) noexcept nogil
    cdef bint _satisfied(self, Waiter* w) noexcept nogil
    cdef void _notify(self, Waiter* w, Waiter** woken) noexcept nogil
    cdef void _follow(self, Waiter* w) noexcept nogil
    cdef void _unlink(self, Waiter* w) noexcept nogil
    cdef void _step_down(self) noexcept nogil
