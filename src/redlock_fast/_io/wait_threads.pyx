# cython: linetrace=False
"""How threads wait: runs rounds for any number of them over one reactor.

Given a round, `run` sends what it queued and returns when its verdict is known. A thread takes the
client's lock twice per round: to queue its commands, and after its wait, to deal with all that has
arrived, for all threads. It waits in between, without the lock and the GIL.

One waiting thread is the leader: it waits for the sockets, reads, and wakes the followers for which
enough replies have come, as far as can be told from line feeds. When enough have come for itself,
it hands the role on. No thread leaves `_wait` as the leader.

Under gevent, the greenlets of the main thread have a leader of their own, which waits in the hub.
Threads never depend on it: the hub may be blocked.

Signal handlers run between waits, when a thread has neither lock nor role; and inside `ssl`, with
the lock: what they ask of the client then is refused.
"""

from cpython.exc cimport PyErr_CheckSignals
from libc.stdint cimport int64_t
from libc.stdlib cimport calloc, free

from redlock_fast._protocol.fleet cimport Fleet, is_overdue
from redlock_fast._protocol.master cimport Master, next_answer
from redlock_fast._protocol.round cimport CHUNK, Node, Round
from redlock_fast._io.reactor cimport MAX_EVENTS, Reactor
from redlock_fast._io.native_renewer cimport NativeRenewer
from redlock_fast._platform.clock cimport clock_ns, nap
from redlock_fast._platform.forks cimport process_now
from redlock_fast._platform.parking cimport Parker, gevent_support, main_hub
from redlock_fast._platform.sockets cimport Ready
from redlock_fast._platform.threads cimport (
    mutex_lock,
    mutex_unlock,
    semaphore_init,
    semaphore_post,
    semaphore_wait,
)

from redlock_fast.errors import ClosedError
from redlock_fast._platform.interrupts import raise_pending

cdef int64_t NEVER = 0x7FFFFFFFFFFFFFFF
# A waiting thread wakes so often for signals that another thread's wait may have swallowed.
cdef int64_t TICK_NS = 100_000_000
# A thread without a round waits so long for the client's lock. Another one may be in a signal
# handler inside `ssl`, and does what is to be done when it is back.
cdef int64_t LOCK_NS = 10_000_000
# One with a round waits so long, or `master_timeout`: OpenSSL gives the GIL up, and busy threads
# keep it for some time.
cdef int64_t ROUND_LOCK_NS = 500_000_000
# How long others may queue before a thread encrypts.
cdef int64_t GATHER_NS = 10_000
# A lone caller keeps the GIL while getting it back takes longer than this on average,
cdef int64_t SLOW_GIL_NS = 1_500_000
# ... for a wait of so long,
cdef int64_t KEEP_GIL_NS = 1_000_000
# ... and for so many waits in a row.
cdef int KEEP_GIL_WAITS = 64

# Waits of all clients that have kept the GIL.
cdef int64_t _kept_gil = 0


cdef void _wake(Waiter* chain) noexcept nogil:
    """Wake followers that were taken out; without the mutex, which they may want at once."""
    cdef Waiter* after
    while chain != NULL:
        after = chain.after     # after the post it is its thread's again
        semaphore_post(&chain.sem)
        chain = after


cdef class Threads:
    """Runs the rounds of one client.

    Args:
        fleet: the masters.
    """

    def __cinit__(self, Fleet fleet not None, *_):
        self.fleet = fleet
        self.reactor = Reactor(fleet)
        self.native_renewer = NativeRenewer(self.reactor)
        self.tick_ns = TICK_NS
        self.parked = {}
        self.keep_gil = True

    def __dealloc__(self):
        cdef Waiter* w
        while self.spare != NULL:
            w = self.spare
            self.spare = w.after
            free(w)

    # -- a round -----------------------------------------------------------------------------------

    cpdef int64_t run(self, Round round) except -1:
        """Run one round to its end.

        Returns:
            The time of the verdict, in ns: read after the last byte was read and the GIL was held
            again.

        Raises:
            ClosedError: the client is closed, or was closed meanwhile.
            RuntimeError: called from a signal handler or a finalizer that came in while this thread
                had the client's lock.
            RuntimeError: this is a child that a signal handler forked in the middle of the round.
            BaseException: what a signal handler raised. The caller then has the round cleaned up.
        """
        cdef Waiter* w
        cdef int64_t now, seen
        cdef int64_t process = process_now()
        cdef object hub = main_hub()
        cdef bint brief = round.k == 1
        self.enter()
        try:
            now = seen = self._begin(round, hub is not None)
            while not round.ended:
                w = <Waiter*> round.waiter
                if hub is None:
                    self._wait_in_thread(w, now, brief)
                    brief = False
                else:
                    self._wait_in_greenlet(w, now + self.tick_ns, hub)
                if self.closed:
                    if round.must_arrive:
                        break       # close() waits for its answers
                    raise ClosedError("the client was closed while the call waited")
                self._go_on(round, hub is not None)
                # As late as can be, and always: a signal that came while bytes were sent did not
                # interrupt the wait, and what its handler raises has to come out here, where the
                # round can be cleaned up, not when its caller has lost the lock already.
                PyErr_CheckSignals()
                now = clock_ns()
                if now - seen >= self.tick_ns:
                    seen = now
                    raise_pending()
                if process_now() != process:
                    raise RuntimeError("this process was forked in the middle of the call")
            return now
        finally:
            if (round.waiter != NULL or round.start_ns == 0) and process_now() == process:
                w = <Waiter*> round.waiter
                mutex_lock(&self.reactor.mutex)
                round.waiter = NULL     # no other thread knows of it from here on
                mutex_unlock(&self.reactor.mutex)
                if w != NULL:
                    free(w)
                self.fleet.abandon(round)
            if hub is not None:
                self._pass_green_lead()

    cdef int64_t _begin(self, Round round, bint green) except -1:
        """Queue a round's commands. Returns when."""
        cdef int64_t now = clock_ns()
        if not self._take_lock():
            self.fleet.refuse(round, "another thread is busy inside TLS", now)
            return now
        try:
            round.waiter = self._new_waiter()
            if self.reactor.poller.fd < 0:
                failed = self._open()
                if failed is not None:
                    self.fleet.refuse(round, failed, now)
                    return now
            if self.reactor.wants_turn(now):
                self._turn(True)
                now = clock_ns()
            if round.combined and self.fleet.waited:
                self.reactor.take_back()
            self.fleet.start(round, now)
            self._aim(round, True)
        finally:
            if round.ended:
                self._end(round)
            self._unlock_round(round, green)
        return now

    cdef int _go_on(self, Round round, bint green) except -1:
        """Something has arrived, or time has passed: does that end the round?"""
        if not self._take_lock():
            round.give_up()        # and stays in the fleet's rings until `run` abandons it
            return 0
        try:
            self._turn(False)
            if round.ended:
                self._end(round)
            else:
                self._aim(round, False)
        finally:
            self._unlock_round(round, green)
        return 0

    cdef void _end(self, Round round) noexcept:
        """The round is over, and its thread goes on."""
        cdef Waiter* w = <Waiter*> round.waiter
        self.fleet.finish(round)
        round.waiter = NULL
        w.after = self.spare
        self.spare = w

    cpdef int64_t look(self) except -1:
        """Read what has arrived, if the connections were idle, or something is due. Returns the
        time: a round that is begun right after is so at once, without another thread in between.
        """
        self.enter()
        if self.reactor.wants_turn(clock_ns()):
            self._idle(0)
        return clock_ns()

    cpdef bint catch_up(self) except -1:
        """Read what has arrived, and wait for nothing. False: that cannot be done now."""
        return not self.closed and self._idle(0) == 1

    # -- the client's lock -------------------------------------------------------------------------

    cdef bint _take_lock(self) noexcept:
        """For a thread with a round. False: another one keeps the lock."""
        return self.reactor.lock.take(max(self.fleet.master_timeout_ns, ROUND_LOCK_NS))

    cdef object _open(self):
        """See that there is a descriptor to wait with. Returns why not, or None.

        (No signal handler comes in here, whose `TimeoutError` would be an `OSError`, too.)
        """
        try:
            self.reactor.open(False)
        except OSError as exc:
            return exc.strerror
        return None

    cdef int _unlock(self, bint waits) except -1:
        """Release the lock. What was queued under it is sent, here or by the wait that follows."""
        cdef bint posted = False
        if self.fleet.encrypted and self.fleet.dirty and self.fleet.waited > 1:
            if gevent_support() is None and not self._gather():
                return 0
        try:
            posted = self.reactor.post()
        finally:
            self.reactor.lock.give()
        if posted and not waits:
            self._push()
        return 0

    cdef int _unlock_round(self, Round round, bint green) except -1:
        """Release the lock. Greenlets leave their commands to the next one that waits."""
        if green and (self.green_sending or not round.ended):
            self.reactor.lock.give()
            return 0
        return self._unlock(not round.ended)

    cdef int _send(self) except -1:
        """Send what is queued, unless another thread has the lock and will."""
        if not self.reactor.lock.is_mine() and self.reactor.lock.take(LOCK_NS):
            try:
                self._unlock(True)
            finally:
                self._push()        # also what a wait was to send that did not come
        return 0

    cdef void _push(self) noexcept:
        if self.gil_credit:
            self.reactor.push()
        else:
            with nogil:
                mutex_lock(&self.reactor.mutex)
                self.reactor.flush(self.green_leader == NULL)
                mutex_unlock(&self.reactor.mutex)

    cdef bint _gather(self) noexcept:
        """Group commit over TLS: one thread encrypts what all have queued.

        Each call of OpenSSL may hand the GIL over, which costs more than what the call does. So a
        thread releases the lock for a moment before, and others queue their commands. Without
        this, 32 threads take twice the CPU.

        Returns whether this thread is to post; else it has released the lock for good.
        """
        cdef bint first = not self.gathering
        self.gathering = True
        self.reactor.lock.give()
        if not first:
            return False
        with nogil:
            nap(GATHER_NS)
        first = self._take_lock()
        self.gathering = False      # (Else the thread that has the lock posts.)
        return first

    cpdef int enter(self) except -1:
        """See that the client may be used. Raises as `run` does."""
        process_now()
        if self.closed:
            raise ClosedError("the client is closed")
        if self.reactor.lock.is_mine():
            raise RuntimeError(
                "cannot use the client from within its own parsing of replies, or its encryption"
            )
        return 0

    cpdef bint settle(self) except -1:
        """Carry out and send what plans have left (clean-ups), without waiting for answers.

        Returns whether the driver has something to see to: events, or pending deletes.
        """
        if self.fleet.dirty and not (self.green_sending and main_hub() is not None):
            self._send()
        return len(self.fleet.events) > 0 or not self.deleting and self.fleet.has_deletes()

    cdef int _turn(self, bint sweep) except -1:
        """As `Reactor.turn`."""
        if self.fleet.unsent_ns and is_overdue(self.fleet, clock_ns()):
            self.reactor.post()     # masters are not judged by what they were not sent
        try:
            return self.reactor.turn(sweep)
        finally:
            self._wake_ended()

    # -- without a round, and the end --------------------------------------------------------------

    def idle(self, int64_t timeout_ns):
        """Without a round: see to the connections, for `timeout_ns` at most."""
        self.enter()
        self._idle(timeout_ns)

    def last_call(self, int64_t timeout_ns):
        """The same for a client that is being closed."""
        self._idle(timeout_ns)

    cdef int _idle(self, int64_t timeout_ns) except -1:
        """Returns whether it could look."""
        cdef Waiter* w = NULL
        cdef int i
        cdef int64_t limit_ns = LOCK_NS if self.fleet.encrypted else ROUND_LOCK_NS
        cdef object hub = main_hub() if timeout_ns > 0 else None
        if self.reactor.lock.is_mine() or not self.reactor.lock.take(limit_ns):
            return 0
        try:
            if not self.closed and self._open() is not None:
                return 0
            self._turn(True)
            if timeout_ns > 0:
                w = self._new_waiter()
                w.want = 1
                for i in range(self.fleet.n):
                    w.mark[i] = next_answer(<Master> self.fleet.at[i])
        finally:
            self._unlock(True)
        self._push()        # also what a socket has taken only now
        if w != NULL:
            try:
                if hub is None:
                    with nogil:
                        self._wait(w, clock_ns() + timeout_ns)
                else:
                    self._wait_in_greenlet(w, clock_ns() + timeout_ns, hub)
            finally:
                free(w)
                self._pass_green_lead()
            raise_pending()
            self._idle(0)
        return 1

    def shut(self):
        """Refuse new rounds, and end the waiting ones with ClosedError."""
        self.closed = True
        self.native_renewer.halt()
        if not self.reactor.lock.is_mine() and self.reactor.lock.take(LOCK_NS):
            self._notify_all()    # else they see it at their next look
            self._unlock(False)

    def disconnect(self):
        """Close the connections, in good order: what was sent is delivered."""
        self.reactor.closing = True
        self._idle(0)       # or the thread that has the lock does it

    def wake(self):
        """An answer has come for a dial: let the leader look, or the next one."""
        self.reactor.alert_all()

    @property
    def sends(self):
        """System calls that sent something."""
        return self.reactor.sends

    @property
    def turns(self):
        """How often a thread has dealt with what had arrived."""
        return self.reactor.turns

    def leave_behind(self):
        """In a forked child, which has a new driver: close what it has inherited."""
        self.native_renewer.forget()
        self.reactor.leave_behind()
        self.first = self.last = self.leader = NULL

    # -- waiters -----------------------------------------------------------------------------------

    cdef Waiter* _new_waiter(self) except NULL:
        """(Not on the thread's stack: daemon threads vanish when the interpreter ends.)"""
        cdef Waiter* w = self.spare
        if w != NULL:
            self.spare = w.after
        else:
            w = <Waiter*> calloc(1, sizeof(Waiter))
            if w == NULL:
                raise MemoryError("no memory for a waiting thread")
            semaphore_init(&w.sem, 0)
        w.notified = False
        return w

    cdef void _aim(self, Round round, bint first) noexcept:
        """When is it worth to look? A quorum of answers first, then any further one."""
        cdef Waiter* w = <Waiter*> round.waiter
        cdef int i, marks = 0
        cdef int64_t mark
        # A Cluster has no mark: any reply from there brings a turn.
        cdef bint part = self.fleet.sharded != 0
        w.notified = self.closed
        for i in range(self.fleet.n):
            mark = -1
            if (round.asked & ~(round.closed | round.awaiting | self.fleet.sharded)) >> i & 1:
                if round.parts[i].queued >= round.k:
                    if round.parts[i].in_flight:
                        mark = round.parts[i].end
                else:
                    # A batch that has more to send, as answers come in.
                    part = True
                    mark = next_answer(<Master> self.fleet.at[i])
                    if round.parts[i].in_flight:
                        mark = min(round.parts[i].end, mark + CHUNK - 1)
            w.mark[i] = mark
            if mark >= 0:
                marks += 1
        w.want = max(1, min(self.fleet.n // 2 + 1, marks)) if first and not part else 1

    cdef void _wake_ended(self) noexcept:
        """Wake the threads whose rounds have ended; all, if masters were asked or lost."""
        cdef Round round = self.fleet.next_ended()
        cdef Waiter* woken = NULL
        if self.fleet.changed:
            self.fleet.changed = False
            self._notify_all()
        if round is None:
            return
        mutex_lock(&self.reactor.mutex)
        while round is not None:
            if round.waiter != NULL:
                self._notify(<Waiter*> round.waiter, &woken)
            round = self.fleet.next_ended()
        mutex_unlock(&self.reactor.mutex)
        _wake(woken)
        if self.parked or self.green_leader != NULL:
            self._unpark_notified()

    cdef void _notify_all(self) noexcept:
        """Let every thread with a round look."""
        cdef Node* node = self.fleet.open.after
        cdef Waiter* woken = NULL
        mutex_lock(&self.reactor.mutex)
        while node != &self.fleet.open:
            if (<Round> node.round).waiter != NULL:
                self._notify(<Waiter*> (<Round> node.round).waiter, &woken)
            node = node.after
        mutex_unlock(&self.reactor.mutex)
        _wake(woken)
        if self.parked or self.green_leader != NULL:
            self._unpark_notified()

    # -- waiting, entered with the GIL -------------------------------------------------------------

    cdef void _wait_in_thread(self, Waiter* w, int64_t now, bint brief) noexcept:
        """`_wait` for one tick, normally without the GIL.

        Beside a computing thread, getting the GIL back takes a switch interval of 5 ms, many times
        a round trip. While that is so, a lone caller keeps the GIL for a short wait.

        Args:
            brief: the replies are expected within one round trip.
        """
        global _kept_gil
        cdef int64_t woke, delay, kept = _kept_gil
        # (OpenSSL releases the GIL anyway.)
        if not (self.keep_gil and brief) or self.fleet.waited > 1 or self.fleet.encrypted:
            self.gil_credit = 0
            with nogil:
                self._wait(w, now + self.tick_ns)
        elif self.gil_credit:
            self.gil_credit -= 1
            _kept_gil += 1
            self._wait(w, now + KEEP_GIL_NS)
            self.gil_misses = self.gil_misses + 1 if clock_ns() - now >= KEEP_GIL_NS else 0
            if self.gil_misses >= 3:
                # The servers are too far away. From here the average takes 40 waits to recover.
                self.gil_credit = 0
                self.gil_delay_ns = -1_000_000_000
        else:
            with nogil:
                self._wait(w, now + self.tick_ns)
                woke = clock_ns()
            # One long pause is no evidence, nor is a delay caused by other callers of ours.
            delay = min(clock_ns() - woke, 4 * SLOW_GIL_NS)
            if kept != _kept_gil or self.fleet.waited > 1:
                delay = 0
            self.gil_delay_ns += (delay - self.gil_delay_ns) >> 3
            if self.gil_delay_ns > SLOW_GIL_NS:
                self.gil_credit = KEEP_GIL_WAITS

    cdef int _wait_in_greenlet(self, Waiter* w, int64_t until, object hub) except -1:
        """Send, then yield until a turn is worth while, or `until`.

        A caller that does not wait again must call `_pass_green_lead`.
        """
        cdef Parker parker
        if not self.green_sending and (self.fleet.dirty or self.reactor.pending):
            self.green_sending = True
            try:
                if self.fleet.waited > 1:
                    gevent_support().sleep(0)       # runnable greenlets queue their commands
            finally:
                self.green_sending = False
                self._send()
        if w.notified or self.reactor.alert:
            return 0
        if self.green_leader != NULL:
            parker = self.parked[<size_t> w] = Parker(hub)
            try:
                parker.park(until - clock_ns())
            finally:
                self.parked.pop(<size_t> w, None)
            return 0
        self.green_leader = w
        try:
            self.reactor.wait_ready(min(until, self.reactor.due_ns) - clock_ns())
        finally:
            self.green_leader = NULL
        self.reactor._read()
        return 0

    cdef void _unpark_notified(self) noexcept:
        if self.green_leader != NULL and self.green_leader.notified:
            self.reactor.alert_all()
        for key in [key for key in self.parked if (<Waiter*> <size_t> key).notified]:
            parker = self.parked.pop(key, None)
            if parker is not None:
                (<Parker> parker).unpark()

    cdef void _pass_green_lead(self) noexcept:
        """Wake a greenlet to wait for the sockets, unless one does or is about to."""
        if self.parked and self.green_leader == NULL and not self.green_sending:
            (<Parker> self.parked.popitem()[1]).unpark()

    # -- waiting, without the GIL ------------------------------------------------------------------

    cdef void _wait(self, Waiter* w, int64_t until) noexcept nogil:
        """Send, then wait until enough has arrived for `w`, or a turn is due, or `until`."""
        cdef bint lead = False
        cdef bint posted
        mutex_lock(&self.reactor.mutex)
        self.reactor.flush(True)
        while not self._satisfied(w):
            if self.reactor.alert:
                self.reactor.alert = False       # taken
                break
            if lead or not self.leading:
                lead = self.leading = True
                if not self._lead(w, until):
                    break
                continue
            # Deciding to follow and being linked happen under one hold of the mutex, so no wake-up
            # can be lost; and the semaphore remembers one that comes before the wait.
            self._follow(w)
            mutex_unlock(&self.reactor.mutex)
            posted = semaphore_wait(&w.sem, until)
            if posted and not w.promoted:
                return          # and out of reach of all others
            mutex_lock(&self.reactor.mutex)
            if not posted:
                if w.linked:
                    self._unlink(w)
                    break
                # It was unlinked in between, so the post is certain: take it, the semaphore must be
                # back at zero.
                mutex_unlock(&self.reactor.mutex)
                while not semaphore_wait(&w.sem, clock_ns() + TICK_NS):
                    pass
                mutex_lock(&self.reactor.mutex)
            if w.promoted:
                w.promoted = False
                lead = True
        if lead:
            self._step_down()
        mutex_unlock(&self.reactor.mutex)

    # Every method from here on is entered and left with the mutex held.

    cdef bint _lead(self, Waiter* w, int64_t until) noexcept nogil:
        """Wait for the sockets once, read what is there, and wake the followers that have enough.

        False: the wait is over, by time, by a signal, or as something is due.
        """
        cdef Ready sockets[MAX_EVENTS]
        cdef Waiter* follower
        cdef Waiter* after
        cdef Waiter* woken = NULL
        cdef int64_t due = NEVER if self.reactor.due_ns == self.taken_ns else self.reactor.due_ns
        cdef int64_t left = min(until, due) - clock_ns()
        cdef int ready, ms = 0
        if left > 0:
            ms = (left + 999_999) // 1_000_000
        self.reactor.polling += 1
        self.leader = w
        mutex_unlock(&self.reactor.mutex)
        ready = self.reactor.poller.wait(sockets, MAX_EVENTS, ms, True)
        mutex_lock(&self.reactor.mutex)
        self.reactor.end_poll()
        self.leader = NULL
        if self.reactor.shut:
            return False
        if ready > 0:
            self.reactor.take_in(sockets, ready)
            follower = self.first
            while follower != NULL:
                after = follower.after
                if self._satisfied(follower):
                    self._notify(follower, &woken)
                follower = after
            if woken != NULL:
                mutex_unlock(&self.reactor.mutex)
                _wake(woken)
                mutex_lock(&self.reactor.mutex)
            if self.reactor.unblocked:
                self.reactor.flush(True)
            return True
        if ready == 0 and clock_ns() >= due:
            self.taken_ns = due
        return False

    cdef bint _satisfied(self, Waiter* w) noexcept nogil:
        cdef int i
        cdef int have = 0
        if w.notified:
            return True
        for i in range(self.fleet.n):
            if w.mark[i] >= 0 and self.reactor.heard[i] >= w.mark[i]:
                have += 1
        return have >= w.want

    cdef void _notify(self, Waiter* w, Waiter** woken) noexcept nogil:
        """Have a thread look, wherever it is; a follower is put into a chain for `_wake`."""
        if w.notified:
            return
        w.notified = True
        if w.linked:
            self._unlink(w)
            w.after = woken[0]
            woken[0] = w
        elif w == self.leader:
            self.reactor.poller.wake()

    cdef void _step_down(self) noexcept nogil:
        """Hand the leader's role on, if a thread follows."""
        cdef Waiter* following = self.first
        if following == NULL:
            self.leading = False
            return
        self._unlink(following)
        following.promoted = True
        semaphore_post(&following.sem)

    cdef void _follow(self, Waiter* w) noexcept nogil:
        w.linked = True
        w.after = NULL
        w.before = self.last
        if self.last == NULL:
            self.first = w
        else:
            self.last.after = w
        self.last = w

    cdef void _unlink(self, Waiter* w) noexcept nogil:
        w.linked = False
        if w.before == NULL:
            self.first = w.after
        else:
            w.before.after = w.after
        if w.after == NULL:
            self.last = w.before
        else:
            w.after.before = w.before
