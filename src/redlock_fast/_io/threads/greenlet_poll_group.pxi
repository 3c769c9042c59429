from redlock_fast._platform.parking cimport Parker, current_hub

from redlock_fast._platform.sockets import SELECTABLE


cdef int wait_for_events(SocketSet sockets, int64_t timeout_ns) except -1:
    """Wait until the poller has events, or a signal arrives. Under gevent, yield meanwhile."""
    hub = current_hub()
    if hub is None:
        sockets.peek(timeout_ns)
        return PyErr_CheckSignals()
    sockets.begin_watching()
    try:
        if sockets.poller.fd < 0:
            gevent_support().sleep(0)
        elif SELECTABLE:
            gevent_support().wait_readable(hub, sockets.poller.fd, max(timeout_ns, 0) / 1e9)
        else:
            gevent_support().call_in_thread(hub, (<object> sockets).peek, timeout_ns)
    finally:
        sockets.end_watching()
    return 0


@cython.final
cdef class GreenletPollGroup:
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
            wait_for_events(self.sockets, min(until, self.sockets.due_ns) - clock_ns())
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
