"""Drives plans for threads: rounds through the shared connections, and sleeps.

Given a plan, runs it to its end in the calling thread. All threads of a client share one `Driver`
and its connections. What is to be done without a caller, renewing locks and sending deletions
again, is done by the client's background thread (`keeper`).
"""

from _thread import allocate_lock

cimport cython
from cpython.exc cimport PyErr_CheckSignals
from cpython.pythread cimport PyThread_get_thread_ident
from libc.stdint cimport int64_t

from redlock_fast._protocol.fleet cimport Fleet
from redlock_fast._protocol.round cimport ACQUIRE, Round
from redlock_fast._platform.clock cimport clock_ns
from redlock_fast._platform.forks cimport process_now
from redlock_fast._platform.threads cimport let_others_run
from redlock_fast._io.wait_threads cimport Threads
from redlock_fast._drivers.maintenance cimport MaintenanceThread
from redlock_fast._locking.hold cimport Settings
from redlock_fast._locking.plan cimport advance
from redlock_fast._locking.schedule cimport Renewals
from redlock_fast._locking.wait_queue cimport Line, Lines, Place

from redlock_fast._locking import plan as plans
from redlock_fast.errors import ClosedError
from redlock_fast._locking.telemetry import log_events
from redlock_fast._platform.interrupts import raise_pending

# A thread that waits for an extension of another one wakes so often for signals.
cdef double _TICK_S = 0.1
# While deletions are not answered, the background thread looks so often, at first and at least;
cdef int64_t LOOK_NS = 20_000_000
cdef int64_t LOOK_MOST_NS = 100_000_000
# and so long after, or every single release would start a thread.
cdef int64_t LINGER_NS = 1_000_000_000

cdef int64_t FOREVER = plans.FOREVER

cdef str _FORKED = "this process was forked in the middle of the call"

# However many answers keep coming, closing takes no longer.
cdef long long _CLOSE_NS = 5_000_000_000
# The end of the interpreter waits no longer for answers to deletions.
cdef int64_t _EXIT_NS = 1_000_000_000


@cython.final
cdef class Guard:
    """Serialises the extensions of one lock. Taken by `Driver.seize`."""

    def __cinit__(self):
        self.lock = allocate_lock()

    def release(self):
        """Let the next one in."""
        self.owner = 0
        self.lock.release()


@cython.final
cdef class Driver(Threads):
    """Runs the plans of one client.

    Args:
        fleet: the client's masters.
        settings: of its plans.
        renewals: its locks that are renewed.
        lines: its callers that wait.
    """

    def __init__(
        self, Fleet fleet not None, Settings settings not None, Renewals renewals not None,
        Lines lines not None
    ):
        self.settings = settings
        self.renewals = renewals
        self.lines = lines
        self._pause_ns = LOOK_NS
        self.keeper = MaintenanceThread(self)
        # Nothing here is a `threading.Event`: that is Python code, in the middle of which a signal
        # handler may use the client, and would wait for itself, or another thread may fork.
        self._gate = allocate_lock()
        self._gate.acquire()

    def __dealloc__(self):
        if self.keeper is not None:
            self.keeper.gone()

    cpdef drive(self, object plan):
        """Run a plan to its end; its result is ours, and so is what it raises.

        Raises:
            ClosedError: the client is closed, or was closed meanwhile.
            RuntimeError: the process was forked meanwhile, by a signal handler, and this is the
                child: it owns nothing of what the parent is about to get.
        """
        cdef object step, answer = None
        cdef bint ended = False
        cdef int64_t process = process_now()
        cdef object me = PyThread_get_thread_ident()
        self.enter()
        self.driving.append(me)
        try:
            while True:
                step = advance(plan, answer, &ended)
                if ended:
                    break
                if type(step) is Round:
                    answer = self.run(<Round> step)
                elif type(step) is Place:
                    answer = self._stand(<Place> step)
                elif step is None:
                    answer = self.look()
                else:
                    answer = self._sleep(step)
                if process_now() != process:
                    raise RuntimeError(_FORKED)
        except BaseException:
            if not ended:
                plan.close()        # lets the plan clean up what it has sent
            self._end_driving(me)
            self._leave()
            raise
        self._end_driving(me)
        try:
            self._leave()
            if self.lines.quiet_ns() != FOREVER and not self.closed:
                self.keeper.wake(self.lines.quiet_ns())     # which disconnects the ears
            if process_now() != process:
                raise RuntimeError(_FORKED)
        except BaseException:
            plans.disown(self.fleet, step)
            self.settle()
            raise
        return step

    cpdef int64_t run_alone(self, Round round) except -1:
        """Run a round without a plan; returns when it ended. Raises what `drive` does.

        If it is cut short, what an acquire has sent is cleaned up. Else the caller judges it, and
        then calls `leave`: not before, as a client that was closed meanwhile disconnects there.
        """
        cdef int64_t now
        cdef int64_t process = process_now()
        try:
            now = self.run(round)
            if process_now() != process:
                raise RuntimeError(_FORKED)
        except BaseException:
            if round.kind == ACQUIRE:
                self.fleet.clean_up(round)
            self._leave()
            raise
        return now

    cpdef leave(self, Round round):
        """A round that `run_alone` has run was judged: send what that left to be sent.

        If that fails, the lock that it granted is cleaned up. Raises what `drive` does.
        """
        try:
            self._leave()
            if process_now() != round.process:
                raise RuntimeError(_FORKED)
        except BaseException:
            if round.kind == ACQUIRE:
                self.fleet.clean_up(round)
            self.settle()
            raise

    cpdef hand_over(self, object locks):
        """These are about to be returned to the caller: a lock, or a list of them.

        What a signal handler raises now can still be cleaned up after; between here and
        the caller's assignment it does not.
        """
        try:
            PyErr_CheckSignals()
        except BaseException:
            plans.disown(self.fleet, locks)
            self.settle()
            raise

    cdef int _end_driving(self, object me) except -1:
        if me in self.driving:      # not in a child that was forked meanwhile
            self.driving.remove(me)
        return 0

    cdef int _callers(self) except -1:
        """Threads that have a round, or drive a plan; but for this one: it may be a signal handler
        that has interrupted a pause.
        """
        cdef object me = PyThread_get_thread_ident()
        return self.fleet.waited + len([each for each in self.driving if each != me])

    cdef int _leave(self) except -1:
        """A plan has ended: send what it left to be sent."""
        if self.settle():
            self._follow_up()
        if self.leaving and not self._callers():
            # The client was closed meanwhile, and close() could not wait for this call.
            try:
                self._settle_all()
            finally:
                self.disconnect()
        return 0

    cdef bint _nap(self, double seconds) except -1:
        """Sleep, for at most one tick. True: the client was closed."""
        if not self._gate.acquire(True, min(seconds, self.tick_ns / 1e9)):
            raise_pending()
            return False
        self._gate.release()
        return True

    def _sleep(self, pause_ns):
        """Sleep, interruptible by signals and by `close`. Returns the time."""
        self.settle()
        until = clock_ns() + pause_ns
        left = pause_ns / 1e9
        while True:
            if self._nap(left):
                raise ClosedError("the client was closed while the call waited")
            now = clock_ns()
            if now >= until:
                return now
            left = (until - now) / 1e9

    cdef int64_t _stand(self, Place place) except -1:
        """Wait in line, interruptible by signals and by `close`. Returns the time.

        Of the threads that want to hear masters, one reads what they tell, for all.
        """
        cdef int64_t now
        cdef double left
        cdef object bell = allocate_lock()
        cdef object ears = None
        cdef int64_t process = process_now()
        bell.acquire()
        self.settle()
        try:
            while True:
                now = clock_ns()
                if self.closed:
                    raise ClosedError("the client was closed while the call waited")
                if place.rung or now >= place.until_ns or process_now() != process:
                    break
                left = min(place.until_ns - now, self.tick_ns) / 1e9
                if place.line.listening and self.listener is None:
                    ears = self.lines.ears
                    self.listener = place
                    place.wake = ears.wake
                    try:
                        ears.wait(left)
                    finally:
                        self.listener = None
                else:
                    place.wake = bell.release
                    bell.acquire(True, left)
                raise_pending()
        finally:
            place.wake = None
            if ears is not None and self.listener is None:
                self._hand_ears_on(place)
        place.rung = False
        return now

    def _hand_ears_on(self, Place place):
        """This thread does not wait any more: another one that wants to hear masters is to read."""
        cdef Line line
        for line in list(self.lines.ears.lines.values()):
            if line.places and line.places[0] is not place:
                line.places[0].ring()
                break

    cpdef seize(self, Guard guard):
        """Acquire a guard that another thread of this client's may have.

        Raises:
            ClosedError: the client was closed meanwhile.
            RuntimeError: this very thread has it: a signal handler wants to do what it has
                interrupted.
        """
        cdef unsigned long me = PyThread_get_thread_ident()
        if guard.owner == me:
            raise RuntimeError("cannot extend a lock from within an extension of it")
        while not guard.lock.acquire(True, _TICK_S):
            raise_pending()
            if self.closed:
                raise ClosedError("the client was closed while the call waited")
        guard.owner = me

    cpdef extend(self, list held, list ttls, bint renewal=False):
        """Extend locks in one round. Returns what `plan.extend` does; raises what `drive` does.

        Extensions of one lock come one after the other: their answers, or their commands, could
        overtake each other, and a longer one be believed that a shorter one has undone.

        Args:
            renewal: not those that their user has extended, or stopped, while this had to wait.
        """
        cdef Renewals renewals = self.renewals
        cdef int64_t due, until_ns = FOREVER
        cdef list taken = []
        cdef object round, answers = None
        try:
            # In one order, so that two batches cannot wait for each other.
            for i, lock in enumerate(sorted(held, key=id)):
                guard = lock._serial()
                self.seize(guard)
                taken.append(guard)
                let_others_run(i)
            if renewal:
                held, ttls = renewals.still(held, ttls)
                until_ns = renewals.until_ns(clock_ns())
            try:
                answers, round = self.drive(
                    plans.extend(self.fleet, self.settings, held, ttls, until_ns)
                )
            finally:
                due = renewals.again(held, answers, clock_ns())
                if due != FOREVER:
                    self.keeper.wake(due)
            return answers, round
        finally:
            for guard in taken:
                guard.release()

    # -- the background thread ---------------------------------------------------------------------

    def _follow_up(self):
        """There are events for the log, or deletes that no further call may send."""
        log_events(self.fleet)
        if self.fleet.has_deletes() and not self.deleting and not self.closed:
            self._pause_ns = LOOK_NS
            self._quiet_ns = 0
            self.keeper.wake(0)
            self.deleting = self.keeper.running

    def tend(self):
        """What the background thread does when it wakes.

        Returns how long it may sleep, in ns; -1: there is nothing more to do. Raises what `drive`
        does.
        """
        cdef int64_t due
        self.enter()
        if self.renewals.next_ns() <= clock_ns():
            self._renew_due()
        # (A fork may have come in before `_follow_up` could say so.)
        self.deleting = self.deleting or self.fleet.has_deletes()
        if self.deleting:
            self._look_after()
        if self.lines.quiet_ns() <= clock_ns():
            self.lines.hush()
        due = min(self.renewals.next_ns(), self.lines.quiet_ns())
        if self.deleting:
            return max(min(due - clock_ns(), self._pause_ns), 0)
        return -1 if due == FOREVER else max(due - clock_ns(), 0)

    def _renew_due(self):
        try:
            for locks, ttls in self.renewals.due(clock_ns(), process_now()):
                self.extend(locks, ttls, True)
        finally:
            self.renewals.over(clock_ns())

    def _look_after(self):
        """Look at the connections while deletions are not answered, and for a while after."""
        cdef int64_t now = clock_ns()
        if not self.fleet.has_deletes():
            if self._quiet_ns == 0:
                self._quiet_ns = now
            elif now - self._quiet_ns >= LINGER_NS:
                self.deleting = False
        else:
            self._quiet_ns = 0
            if self.reactor.turns == self._turns:   # else callers are at work, and look as they go
                self.idle(0)
        # A master that hangs for long is not worth fifty looks a second.
        if self.fleet.answers != self._answers:
            self._pause_ns = LOOK_NS
        else:
            self._pause_ns = min(2 * self._pause_ns, LOOK_MOST_NS)
        self._answers = self.fleet.answers
        self._turns = self.reactor.turns

    # -- the client --------------------------------------------------------------------------------

    def connect(self, limit_ns):
        """Open the connections; returns when each is ready or has failed, or after `limit_ns`."""
        until = clock_ns() + limit_ns
        self.reactor.warm_up = True
        self.idle(0)
        while self.fleet.connecting and clock_ns() < until:
            self.idle(min(until - clock_ns(), 10_000_000))
        if self.settle():
            self._follow_up()

    def close(self, limit_ns):
        """End waiting callers with ClosedError, have pending deletes answered, disconnect.

        Clean-ups are waited for until no master has answered anything for `limit_ns`: cutting a
        connection while answers are on their way would make a server drop what it has not read.
        """
        process_now()
        if self.closed:
            return
        self._limit_ns = limit_ns
        self.shut()
        try:
            self._gate.release()
            self.lines.ring_all()
            self.keeper.halt()
            self._settle_all()
        finally:        # whatever a signal handler raises
            # A caller that a signal handler closes under has not been able to clean up yet: it
            # does so on its way out.
            self.leaving = True
            if self.lines.ears is not None:
                self.lines.ears.close()
            if not self._callers():
                self.disconnect()

    def at_exit(self):
        """The interpreter ends: send deletions, and wait for their answers as `close` does.

        The client stays open, as others may still use it.
        """
        cdef int64_t until = clock_ns() + min(self.fleet.master_timeout_ns, _EXIT_NS)
        self.settle()
        while self.fleet.has_deletes() and clock_ns() < until:
            self.idle(until - clock_ns())

    def _settle_all(self):
        """Wait for callers to leave, and for answers to deletes."""
        now = clock_ns()
        end = now + max(self._limit_ns, _CLOSE_NS)
        until = now + self._limit_ns
        answers = self.fleet.answers
        callers = self._callers()
        while now < min(until, end) and (callers or self.fleet.unsettled):
            if callers:
                # Each is on its way out, and leaves a clean-up behind; one that was just about to
                # wait has not heard of it.
                self.shut()
            self.last_call(min(until - now, 5_000_000))
            now = clock_ns()
            if self.fleet.answers != answers or self._callers() != callers:
                answers = self.fleet.answers
                callers = self._callers()
                until = now + self._limit_ns
