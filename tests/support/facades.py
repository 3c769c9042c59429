"""The fixture `api`, which runs a synchronous test with the sync and with the asyncio client.

`api.client` returns the real client. `api.call` and `api.start` call it, and `api.block` runs a
with-block from entry to exit in one thread or task, as programs do. A test with one caller can
instead use `client` or `make_client` beside `api`, and is then written as for the sync client.
"""

import asyncio
import inspect
import threading
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import wraps

import pytest
from support.bridge import Bridge

import redlock_fast
import redlock_fast.asyncio

# A call that takes longer than this is considered hung.
HANG_S = 30


class Block:
    """A with-block whose body waits for `leave()`. Its attributes are futures."""

    def __init__(self, api, context):
        self.entered = Future()
        self.leaving = Future()
        # Mark the future as running, so that cancelling a task that awaits it cannot cancel it too.
        self.leaving.set_running_or_notify_cancel()
        self.ended = api.start(api.run_block, context, self)

    @property
    def lock(self):
        """Wait until the block is entered and return its lock, or raise the error from entering."""
        wait([self.entered, self.ended], HANG_S, FIRST_COMPLETED)
        return (self.entered if self.entered.done() else self.ended).result(0)

    def finish_body(self):
        if not self.leaving.done():
            self.leaving.set_result(None)

    def leave(self):
        """Let the body finish, wait for the block to exit, and re-raise any exception."""
        self.finish_body()
        self.ended.result(HANG_S)


class Facade:
    """Creates clients, and threads or tasks that call them. Closes and joins them on exit."""

    def __init__(self):
        self._clients = []
        self._blocks = []

    def client(self, masters, connect=True, **settings):
        """A client, by default connected."""
        urls = [getattr(master, "url", master) for master in masters]
        client = self.module.Redlock(urls, **settings)
        self._clients.append(client)
        if connect:
            self.call(client.connect)
        return client

    def block(self, context):
        """Start a with-block in a new thread or task."""
        self._blocks.append(Block(self, context))
        return self._blocks[-1]

    def get(self, target, attribute):
        return self.call(getattr, target, attribute)

    def __enter__(self):
        return self

    def __exit__(self, *exc_info):
        for block in self._blocks:
            block.finish_body()
        for client in self._clients:
            self.close(client)
        self._join()


class Threads(Facade):
    module = redlock_fast

    def __init__(self):
        super().__init__()
        self._threads = []

    def call(self, function, *args, **options):
        return function(*args, **options)

    def blocking(self, value):
        return value

    def start(self, function, *args, **options):
        """Call `function` in a new thread, and return a future."""
        future = Future()
        future.set_running_or_notify_cancel()

        def run():
            try:
                future.set_result(function(*args, **options))
            except BaseException as error:  # noqa: BLE001 - the future raises it
                future.set_exception(error)

        self._threads.append(threading.Thread(target=run, daemon=True))
        self._threads[-1].start()
        return future

    def close(self, client):
        client.close()

    def run_block(self, context, block):
        with context as lock:
            block.entered.set_result(lock)
            block.leaving.result()

    def within(self, context, body):
        """Call `body` in a with-statement without `as`. Pass this method to `call` or `start`."""
        with context:
            return body()

    def decorated(self, context, body):
        """Call `body` decorated with `context`. Pass this method to `call` or `start`."""
        return context(body)()

    def _join(self):
        for thread in self._threads:
            thread.join(HANG_S)
            assert not thread.is_alive(), "a caller hangs after close()"


async def _awaited(function, *args, **options):
    result = function(*args, **options)
    return await result if inspect.isawaitable(result) else result


class Tasks(Facade):
    module = redlock_fast.asyncio
    loop_kind = "asyncio"

    def __init__(self):
        super().__init__()
        self._bridge = Bridge(self.loop_kind)

    def call(self, function, *args, **options):
        return self.start(function, *args, **options).result(HANG_S)

    def blocking(self, value):
        """Await `value` if it is a coroutine. Give a client, lock or block the sync API."""
        if asyncio.iscoroutine(value):
            value = self._bridge.run(value)
        if isinstance(value, list):
            return [self.blocking(each) for each in value]
        return Blocking(self, value) if hasattr(value, "__aenter__") else value

    def start(self, function, *args, **options):
        """Call `function` in a new task, and return a future that can cancel the task."""
        coroutine = _awaited(function, *args, **options)
        return asyncio.run_coroutine_threadsafe(coroutine, self._bridge.loop)

    def close(self, client):
        self.call(client.aclose)

    async def run_block(self, context, block):
        async with context as lock:
            block.entered.set_result(lock)
            await asyncio.wrap_future(block.leaving)

    async def within(self, context, body):
        async with context:
            return await _awaited(body)

    async def decorated(self, context, body):
        return await context(_awaited)(body)

    def _join(self):
        async def others():
            if tasks := asyncio.all_tasks() - {asyncio.current_task()}:
                await asyncio.wait(tasks)

        try:
            self.call(others)
        finally:
            self._bridge.close()


class Uvloop(Tasks):
    loop_kind = "uvloop"


def _real(value):
    if isinstance(value, list):
        return [_real(each) for each in value]
    return value._real if isinstance(value, Blocking) else value


class Blocking:
    """An object of the asyncio API, whose methods wait for their result on the loop of `api`."""

    def __init__(self, api, real):
        vars(self).update(_api=api, _real=real)

    def __getattr__(self, name):
        found = getattr(self._real, "aclose" if name == "close" else name)
        if not inspect.isroutine(found):
            return found
        return lambda *args, **options: self._api.blocking(found(*map(_real, args), **options))

    def __setattr__(self, name, value):
        setattr(self._real, name, value)

    def __enter__(self):
        entered = self.__aenter__()
        return self if entered == self else entered

    def __exit__(self, *exc_info):
        return self.__aexit__(*exc_info)

    def __call__(self, function):
        """Decorate a sync function. It runs in a thread, because it may wait for the loop."""

        async def body(*args, **options):
            return await asyncio.to_thread(function, *args, **options)

        body.__name__, body.__doc__ = function.__name__, function.__doc__
        decorated = self._real(body)
        return wraps(decorated)(lambda *args, **kw: self._api.blocking(decorated(*args, **kw)))

    def __reduce_ex__(self, protocol):
        return self._real.__reduce_ex__(protocol)

    def __repr__(self):
        return repr(self._real)

    def __bool__(self):
        return bool(self._real)

    def __eq__(self, other):
        return self._real is _real(other)

    def __hash__(self):
        return hash(self._real)


@pytest.fixture(
    name="api",
    params=[
        Threads,
        pytest.param(Tasks, marks=pytest.mark.twin),
        pytest.param(Uvloop, marks=pytest.mark.slow),
    ],
)
def api_fixture(request, make_local_masters, net):
    """Run the test with the sync client, and with the asyncio client on asyncio's loop and uvloop.

    The fixture depends on the servers and proxies so that it is torn down before them.
    """
    with request.param() as api:
        yield api
