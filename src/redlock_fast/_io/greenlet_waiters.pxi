from redlock_fast._platform.parking cimport Parker


@cython.final
cdef class GreenletWaiters:
    """The waiting greenlets of gevent's main thread. Their leader waits for the sockets in the hub.

    Threads never depend on that leader, because the hub may be blocked.
    """

    def __cinit__(self, SocketSet sockets not None):
        self.sockets = sockets
        self.parked = {}

    cdef int wait(self, WaitSlot* w, int64_t until, object hub) except -1:
        """Yield to the hub until the reactor may need to run, or until the time `until`.

        The caller must call `promote_next` after its last wait.
        """
        cdef Parker parker
        if w.notified or self.sockets.run_requested:
            return 0
        if self.leader != NULL:
            parker = self.parked[<size_t> w] = Parker(hub)
            try:
                parker.park(until - clock_ns())
            finally:
                self.parked.pop(<size_t> w, None)
            return 0
        self.leader = w
        try:
            self.sockets.wait_ready(min(until, self.sockets.due_ns) - clock_ns())
        finally:
            self.leader = NULL
        self.sockets.read()
        return 0

    cdef void wake_notified(self) noexcept:
        """Wake the greenlets whose waiters were notified."""
        if self.leader != NULL and self.leader.notified:
            self.sockets.request_run()
        if self.parked:
            for key in [key for key in self.parked if (<WaitSlot*> <size_t> key).notified]:
                parker = self.parked.pop(key, None)
                if parker is not None:
                    (<Parker> parker).unpark()

    cdef void promote_next(self) noexcept:
        """Wake a greenlet to become the leader, unless there is one."""
        if self.parked and self.leader == NULL:
            (<Parker> self.parked.popitem()[1]).unpark()
