"""Drives plans under an event loop: rounds and pauses; renews locks.

Given a plan, `drive` runs it in the task that awaits it. All tasks of a client share one `Driver`
and its connections. Renewing has a timer, and a short task when something is due.
"""

import logging

cimport cython
from libc.stdint cimport int64_t

from redlock_fast._protocol.fleet cimport Fleet
from redlock_fast._io.wait_asyncio cimport RoundFuture, Loop
from redlock_fast._protocol.round cimport Round
from redlock_fast._platform.clock cimport clock_ns
from redlock_fast._platform.forks cimport process_now
from redlock_fast._locking.hold cimport Settings
from redlock_fast._locking.plan cimport advance
from redlock_fast._locking.schedule cimport Renewals
from redlock_fast._locking.wait_queue cimport Lines, Place

from redlock_fast._locking import plan as plans
from redlock_fast.errors import ClosedError
from redlock_fast._locking.telemetry import log_events

cdef int64_t FOREVER = plans.FOREVER
# A timer is set no further ahead; it looks again then.
cdef int64_t TIMER_MOST_NS = 3_600_000_000_000

log = logging.getLogger("redlock_fast")


@cython.freelist(1024)
@cython.final
cdef class Bell:
    """Wakes the task that waits for a future; more than once, and even if it was cancelled."""

    def __call__(self):
        if not self.future.done():
            self.future.set_result(None)


@cython.final
cdef class Driver(Loop):
    """Runs the plans of one client.

    Args:
        fleet: the client's masters.
        settings: of its plans.
        renewals: its locks that are renewed.
        lines: its callers that wait.
    """

    def __cinit__(self, Fleet fleet not None, Settings settings, Renewals renewals, Lines lines):
        self.settings = settings
        self.renewals = renewals
        self.lines = lines
        self.timer_ns = self.alarm_ns = FOREVER
        self.standing = set()

    async def drive(self, plan):
        """Run a plan to its end; its result is ours, and so is what it raises.

        Raises:
            ClosedError: the client is closed, or was closed meanwhile.
            RuntimeError: called from another loop than the client's, which is still open.
        """
        cdef bint ended = False
        cdef RoundFuture future
        cdef Place place
        cdef object step, answer = None
        self.enter()
        try:
            while True:
                step = advance(plan, answer, &ended)
                if ended:
                    return step
                if type(step) is Round:
                    future = self.run(<Round> step, False)
                    await future
                    answer = future.now_ns
                elif type(step) is Place:
                    place = <Place> step
                    if not place.rung:
                        try:
                            await self._begin_to_stand(place)
                        finally:
                            self._stop_standing(place)
                    place.rung = False
                    answer = clock_ns()
                    self._check_open()
                elif step is None:
                    try:
                        self._watch()
                        if self.reactor.wants_turn(clock_ns()):
                            self.catch_up()
                    except OSError:
                        pass        # the round that follows tells of it
                    answer = clock_ns()
                else:
                    self.settle()
                    answer = await self.pause(step)
                    self._check_open()
        finally:
            if not ended:
                plan.close()        # lets the plan clean up what it has sent
            self.settle()
            if self.ears is not None and self.alarm_ns == FOREVER:
                self._on_alarm()

    async def extend(self, list held, list ttls, bint renewal=False):
        """Extend locks in one round. Returns what `plan.extend` does; raises what `drive` does.

        See `drive_sync`.
        """
        cdef Renewals renewals = self.renewals
        cdef int64_t until_ns = FOREVER
        cdef list taken = []
        cdef object round, answers = None
        try:
            # In one order, so that two batches cannot wait for each other.
            for lock in sorted(held, key=id):
                guard = lock._serial()
                await guard.acquire()
                taken.append(guard)
            if renewal:
                held, ttls = renewals.still(held, ttls)
                until_ns = renewals.until_ns(clock_ns())
            try:
                answers, round = await self.drive(
                    plans.extend(self.fleet, self.settings, held, ttls, until_ns)
                )
            finally:
                self.due(renewals.again(held, answers, clock_ns()))
            return answers, round
        finally:
            for guard in taken:
                guard.release()

    cdef int _check_open(self) except -1:
        if self.closed:
            raise ClosedError("the client was closed while the call waited")
        return 0

    def _wake_all(self):
        """Let every waiting task see that the client was closed."""
        cdef Place place
        Loop._wake_all(self)
        for place in self.standing:
            place.wake()

    # -- waiting in line -------------------------------------------------------------------------

    cdef object _begin_to_stand(self, Place place):
        """A future for when the place is rung, its time has come, or the client is closed."""
        cdef Bell bell = Bell.__new__(Bell)
        self.settle()
        if self.lines.ears is not self.ears:
            self.ears = self.lines.ears
            self.loop.add_reader(self.ears.fd, self.ears.look)
        bell.future = self.loop.create_future()
        place.wake = bell
        self.standing.add(place)
        if place.until_ns < self.alarm_ns:
            self._set_alarm(place.until_ns)
        return bell.future

    cdef int _stop_standing(self, Place place) except -1:
        place.wake = None
        self.standing.discard(place)
        return 0

    # All places share one timer: most are rung long before their time, and timers are dear.

    cdef int _set_alarm(self, int64_t at) except -1:
        if self.alarm is not None:
            self.alarm.cancel()
        self.alarm_ns = at
        self.alarm = self.loop.call_later(
            min(max(at - clock_ns(), 0), TIMER_MOST_NS) / 1e9, self._on_alarm
        )
        return 0

    cdef int64_t _hush(self, int64_t now) except -1:
        """Disconnect the ears if no task has listened for some time. Returns when to look again."""
        if self.lines.quiet_ns() <= now:
            self.loop.remove_reader(self.ears.fd)
            self.ears = None
            self.lines.hush()
        return self.lines.quiet_ns()

    def _on_alarm(self):
        """Wake those whose time has come."""
        cdef int64_t now = clock_ns(), first = FOREVER
        cdef Place place
        process_now()
        self.alarm = None
        self.alarm_ns = FOREVER
        if self.loop is None or self.loop.is_closed():
            return      # a coroutine is thrown away after its loop
        for place in self.standing:
            if place.until_ns <= now:
                place.wake()
            else:
                first = min(first, place.until_ns)
        if self.ears is not None:
            first = min(first, self._hush(now))
        if first < FOREVER:
            self._set_alarm(first)

    def _tear_down(self):
        """Close all connections."""
        if self.ears is not None and not self.loop.is_closed():
            self.loop.remove_reader(self.ears.fd)
        if self.lines.ears is not None:
            self.lines.ears.close()
        Loop._tear_down(self)

    cpdef int given_up(self, Round round) except -1:
        """This try has no caller any more."""
        self.lines.end(round.key_of(0), round)
        return 0

    def send_off(self, Round round not None):
        """Let the round of a release go out, and do not wait for its answers."""
        if not self.closed:
            self.fleet.clean_up(round)
        self.settle()

    cdef int on_events(self) except -1:
        """The fleet has events for the log."""
        log_events(self.fleet)
        return 0

    # -- renewal ---------------------------------------------------------------------------------

    cdef int bound(self) except -1:
        """This is a new loop. Locks may have been renewed under the last one."""
        self.timer = self.renewer = self.ears = self.alarm = None
        self.timer_ns = self.alarm_ns = FOREVER
        self.standing = set()
        self.lines.forget()
        self.renewals.over(clock_ns())
        return self.due(self.renewals.next_ns())

    cpdef int due(self, int64_t due_ns) except -1:
        """A renewal is due then."""
        cdef int64_t left = min(max(due_ns - clock_ns(), 0), TIMER_MOST_NS)
        if (
            due_ns >= self.timer_ns or self.renewer is not None
            or self.loop is None or self.loop.is_closed()
        ):
            return 0
        if self.timer is not None:
            self.timer.cancel()
        self.timer_ns = due_ns
        self.timer = self.loop.call_later(left / 1e9, self._on_timer)
        return 0

    def _on_timer(self):
        process_now()
        self.timer = None
        self.timer_ns = FOREVER
        if self.loop is None:
            return
        if self.renewals.next_ns() <= clock_ns():
            self.renewer = self.loop.create_task(self._renew_due())
            self.renewer.add_done_callback(self._renewed)
        else:
            self.due(self.renewals.next_ns())

    async def _renew_due(self):
        """Extend what is due, in a task that ends with that."""
        try:
            for locks, ttls in self.renewals.due(clock_ns(), process_now()):
                await self.extend(locks, ttls, True)
        except ClosedError:
            pass
        except Exception:
            log.exception("renewing locks failed, and is tried again")

    def _renewed(self, task):
        """That task has ended, or was cancelled before it began."""
        if task is self.renewer:        # not of another loop
            self.renewer = None
            self.renewals.over(clock_ns())
            self.due(self.renewals.next_ns())
