from asyncio import CancelledError, Task
from contextvars import copy_context

cdef extern from "Python.h":
    bint PyCFunction_Check(object function)
    void* PyCFunction_GET_SELF(object function)
    int PyContext_Enter(object context) except -1
    int PyContext_Exit(object context) except -1


cdef object _TASK = Task


cdef inline bint _wakes_task(object callback) noexcept:
    """Is this done callback a method of a plain `asyncio.Task`?"""
    cdef void* owner = PyCFunction_GET_SELF(callback) if PyCFunction_Check(callback) else NULL
    return owner != NULL and type(<object> owner) is _TASK


def _no_result():
    return None


cdef inline RoundFuture new_future(AsyncioRunner runner, Round round):
    cdef RoundFuture future = RoundFuture.__new__(RoundFuture)
    future.runner = runner
    future.round = round
    future.result = _no_result
    future.epoch = runner.epoch
    future.index = -1
    return future


@cython.freelist(1024)
@cython.final
cdef class RoundFuture:
    """An awaitable for one round. The round starts when a coroutine first awaits this object.

    This is both the iterator that `await` drives and the future-like object (`asyncio.isfuture`)
    that the task waits for. An `asyncio.Future` would resume the task one loop iteration later, and
    cost a quarter more.
    """

    # -- the iterator ------------------------------------------------------------------------------

    def __await__(self):
        return self if self.stage == FRESH else self._await_end()

    def _await_end(self):
        """Wait for a round that an earlier `await` of this future has started."""
        if not self.done():
            self._asyncio_future_blocking = True
            yield self
        return self.result()

    def __next__(self):
        if self.stage == FRESH:
            try:
                self.runner.enter_for(self.round.must_arrive)
                self.epoch = self.runner.epoch
                self.get_loop = self.runner.loop_getter
                self.runner.submit(self)
            except BaseException:
                self.abandon()
                raise
            if self.stage != ENDED:
                self._asyncio_future_blocking = True    # asyncio requires this of a yielded future
                return self
        if self.stage != ENDED:
            self.abandon()
            raise RuntimeError("await wasn't used with future")
        self.now_ns = clock_ns()
        if self.runner.closed:
            if not self.round.must_arrive:
                self.failure = ClosedError("the client was closed while the call waited")
        elif self.epoch != self.runner.epoch:
            self.failure = RuntimeError("this process was forked in the middle of the call")
        if self.failure is not None:
            self.abandon()
            raise self.failure
        self.stage = DONE
        raise StopIteration

    def throw(self, kind, value=None, traceback=None):
        """Abandon the round, and raise the exception that was thrown into the coroutine."""
        self.abandon()
        if value is None:
            value = kind() if isinstance(kind, type) else kind
        raise value if traceback is None else value.with_traceback(traceback)

    def close(self):
        """Abandon the round, because the coroutine is being closed."""
        # Keep the task alive: freeing it now would close the outer coroutine while the inner one
        # still runs. A reference cycle defers that to the garbage collector. The cycle uses
        # attributes, because a new container would take one more collection to free.
        self.kept_self, self.kept_callback = self, self.callback
        self.abandon()

    cdef int abandon(self) except -1:
        """Stop waiting for the round. Commands that it has sent still take effect."""
        cdef Stage stage = self.stage
        self.stage = DONE
        self.callback = self.context = self.more_callbacks = None
        self.result = _no_result
        # A release is sent even if its round never started: the lock already counts as released.
        if stage == DONE or stage == FRESH and not self.round.must_arrive:
            return 0
        self.runner.withdraw(self)
        return self.runner.flush()

    # -- the methods of `asyncio.Future` -----------------------------------------------------------

    def add_done_callback(self, callback, *, context=None):
        if context is None:
            context = copy_context()
        if self.stage >= ENDED or self.failure is not None:
            self.runner.call_soon(callback, self, context=context)
        elif self.callback is None:
            self.callback, self.context = callback, context
        else:
            self.more_callbacks = [*(self.more_callbacks or ()), (callback, context)]

    def remove_done_callback(self, callback):
        cdef list rows = [] if self.callback is None else [(self.callback, self.context)]
        rows += self.more_callbacks or []
        cdef list rest = [row for row in rows if row[0] != callback]
        self.callback, self.context = rest[0] if rest else (None, None)
        self.more_callbacks = rest[1:] or None
        return len(rows) - len(rest)

    def done(self):
        return self.stage >= ENDED or self.failure is not None

    def cancelled(self):
        return isinstance(self.failure, CancelledError)

    def cancel(self, msg=None):
        if self.done():
            return False
        self.fail(CancelledError() if msg is None else CancelledError(msg))
        return True

    def exception(self):
        return self.result()

    def _raise(self):
        raise self.failure

    # -- called by the runner ----------------------------------------------------------------------

    cdef int fail(self, object failure) except -1:
        """Raise `failure` in the task, in the next loop iteration."""
        self.failure = failure
        self.result = self._raise
        return self.resume_later()

    cdef int resume(self) except -1:
        """Run the task now. No other task may be running."""
        cdef object callback = self.callback, context = self.context
        if self.more_callbacks is not None:
            return self.resume_later()
        if callback is not None:
            self.callback = self.context = None
            PyContext_Enter(context)
            try:
                # A task only checks for an exception, which is faster on an `asyncio.Future`.
                is_plain = _wakes_task(callback) and self.runner.finished is not None
                callback(self.runner.finished if is_plain else self)
            finally:
                PyContext_Exit(context)
        return 0

    cdef int resume_later(self) except -1:
        """Schedule all done callbacks for the next loop iteration."""
        cdef list rows = [(self.callback, self.context)] + (self.more_callbacks or [])
        self.callback = self.context = self.more_callbacks = None
        for callback, context in rows:
            if callback is not None:
                self.runner.call_soon(callback, self, context=context)
        return 0
