from collections import deque

cdef enum:
    # An acquire is queued while this many rounds run. Other rounds have twice this limit.
    MAX_RUNNING = 1024
# During a stall, the queue is searched for timed-out rounds at most this often.
cdef int64_t SEARCH_NS = 25_000_000


@cython.final
cdef class RoundQueue:
    """Limits the number of running rounds, and queues the excess.

    A queued round does not time out while the servers reply. While they do not, its time in the
    queue counts against its time limits.
    """

    def __cinit__(self):
        self.running = []
        self.acquires = deque()
        self.others = deque()

    cdef inline bint defer(self, RoundFuture future) except -1:
        """Queue a future if its round may not start yet. Returns whether it was queued."""
        cdef bint acquires = future.round.command == ACQUIRE
        cdef object queue = self.acquires if acquires else self.others
        if len(self.running) < (MAX_RUNNING if acquires else 2 * MAX_RUNNING) and not queue:
            return False
        queue.append(future)
        return True

    cdef RoundFuture next_admitted(self):
        """Dequeue a future whose round may start now; None: there is none."""
        if self.others and len(self.running) < 2 * MAX_RUNNING:
            return self.others.popleft()
        if self.acquires and len(self.running) < MAX_RUNNING:
            return self.acquires.popleft()
        return None

    cdef inline void note(self, Round round) noexcept:
        """Record whether a round that has ended got a quorum of replies, or timed out."""
        if not round.lacks_quorum():
            self.failed = None
        elif round.ending != BY_VOTES and (
            self.failed is None or self.failed.ending != SILENT_QUORUM
        ):
            self.failed = round

    cdef int64_t outage_ns(self, Round round, int64_t now) noexcept:
        """Return how long a queued round has waited during the current outage; 0 without one."""
        if self.failed is None or self.failed.ending != SILENT_QUORUM:
            return 0
        return now - max(round.timer.requested_at, self.failed.timer.restarted_at)

    cdef list take_timed_out(self, Engine engine, int64_t now):
        """Dequeue the timed-out futures, but only while running rounds get no quorum of replies."""
        cdef RoundFuture future
        cdef Round round
        cdef list timed_out = []
        if now < self.search_ns or self.failed is None and not is_stalled(engine):
            return timed_out
        self.search_ns = now + SEARCH_NS
        for queue in (self.others, self.acquires):
            for _ in range(len(queue)):
                future = queue.popleft()
                round = future.round
                has_timed_out = now - round.timer.requested_at >= round.timer.wait_ns or (
                    self.outage_ns(round, now)
                    > patience_of(&round.timer, engine.timeouts.patience_ns)
                )
                (timed_out if has_timed_out else queue).append(future)
        return timed_out

    cdef inline int add(self, RoundFuture future) except -1:
        future.index = len(self.running)
        self.running.append(future)
        return 0

    cdef inline int remove(self, RoundFuture future) except -1:
        """Remove a future from `running`, if it is there."""
        cdef RoundFuture last
        if future.index >= 0:
            last = self.running.pop()
            if last is not future:
                self.running[future.index] = last
                last.index = future.index
            future.index = -1
        return 0

    cdef list drain(self):
        """Dequeue all waiting futures. Returns them and the running ones."""
        cdef list futures = [*self.acquires, *self.others, *self.running]
        self.acquires.clear()
        self.others.clear()
        return futures
