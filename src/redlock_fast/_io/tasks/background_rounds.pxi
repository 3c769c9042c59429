# Bounds on the interval at which `run` reads the sockets itself, in case the event loop is blocked.
# The interval is a quarter of the newest round's age.
cdef int64_t MIN_POLL_NS = 500_000
cdef int64_t MAX_POLL_NS = 20_000_000


@cython.final
cdef class BackgroundRounds:
    """Runs the concurrent rounds of an asyncio client's maintenance thread."""

    cdef AsyncioRunner runner

    def __cinit__(self, AsyncioRunner runner not None):
        self.runner = runner

    def run(self, list new, dict started, int64_t until_ns):
        """Start the `new` rounds, move them to `started`, wait once, and remove the ended ones.

        For one thread other than the loop's. The wait also ends at `until_ns`, or by `interrupt`.
        The caller must abandon the rounds that it leaves open.
        """
        cdef AsyncioRunner runner = self.runner
        cdef Round round
        cdef int64_t now, latest = 0
        if new:
            runner._lock()
            try:
                while new:
                    started[new[0]] = None
                    runner.engine.start(new.pop(0), clock_ns())
            finally:
                runner.reactor.lock.give()
            runner.catch_up()
        now = clock_ns()
        for round in started:
            latest = max(latest, round.started_at, round.timer.requested_at)
            if round.ended:
                until_ns = now
        if until_ns > now:
            pause_ns = min(max((now - latest) // 4, MIN_POLL_NS), MAX_POLL_NS)
            runner.parker.park(min(pause_ns, until_ns - now))
        runner.catch_up()
        runner._lock()
        try:
            for round in [round for round in started if round.ended]:
                runner.engine.finish(round)
                del started[round]
        finally:
            runner.reactor.lock.give()

    def poll(self):
        """Handle the replies that have arrived."""
        self.runner.catch_up()

    def interrupt(self):
        """End the current or the next wait of `run`."""
        self.runner.parker.unpark()
