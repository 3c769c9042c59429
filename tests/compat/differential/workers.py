"""The child processes of a comparison: workers that use the locks, and a TLS terminator."""

import asyncio
import contextlib
import gc
import inspect
import os
import random
import signal
import traceback
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import Pipe

import redis
import redis.asyncio
from redis.backoff import ConstantBackoff
from support.dropins import Prefixing
from support.fakes import Net
from support.tls_front import TlsFront

from redlock_fast.compat import path_of

HANG_S = 15
LIFE_S = 120


class Process:
    """A forked child that runs `main(pipe, *args)`."""

    def __init__(self, main, *args):
        self.args = main, *args
        self.pipe, theirs = Pipe()
        self.pid = self.child = os.fork()
        if not self.pid:
            try:
                self.pipe.close()
                gc.freeze()
                random.seed()  # redlock-py's tokens come from `random`, and must differ by process
                main(theirs, *args)
            except Exception:  # noqa: BLE001 - the parent fails when the pipe closes
                traceback.print_exc()
            finally:
                os._exit(0)
        theirs.close()

    def result(self):
        return self.pipe.recv() if self.pipe.poll(HANG_S) else "HANG"

    def close(self):
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.child, 0)
        self.pipe.close()


def end_tls(pipe, servers, certs):
    """Run a TLS-terminating proxy for each server, and send their URLs through `pipe`.

    This needs its own process: in the parent, forked workers would inherit the proxies' sockets and
    keep them open.
    """
    net = Net()
    pipe.send([TlsFront(net, server, certs, certs.server_context()).url for server in servers])
    pipe.recv()


def call_locks(pipe, library, side, setup, index):
    """Run each call from `pipe` in the thread or task that it names, and send back the outcome."""
    signal.alarm(LIFE_S)
    package = redis.asyncio if library.is_async else redis
    kind = type("Mine", (Prefixing, package.Redis), {}) if side.direct else package.Redis
    retry = package.retry.Retry(ConstantBackoff(0.1), setup.retries)
    clients = [kind.from_url(url, decode_responses=setup.decode, retry=retry) for url in side.urls]
    servers = side.urls if side.module.__name__ == "aioredlock" else clients
    objects = {}

    def start(which, verb, *args):
        if verb == "drop object":
            objects.pop(which, None)
            gc.collect()
            return None
        if verb == "close client":
            return clients[0].connection_pool.disconnect()
        if which not in objects:
            objects[which] = library(side.module, servers, side.name, *setup.objects[index][which])
            if side.module.__name__.startswith("redlock_fast."):
                assert path_of(objects[which].lock).fast != side.direct
        return getattr(objects[which], verb)(*args)

    if library.is_async:
        asyncio.run(_in_tasks(pipe, start))
    else:
        _in_threads(pipe, start)


def _in_threads(pipe, start):
    other = ThreadPoolExecutor(1)
    while True:
        caller, *call = pipe.recv()
        if call[1] == "fork":  # daemonize: the parent exits, and the child continues
            if os.fork():
                return
            signal.alarm(LIFE_S)
            other = ThreadPoolExecutor(1)
            pipe.send(os.getpid())
            continue
        try:
            pipe.send(repr(other.submit(start, *call).result() if caller else start(*call)))
        except Exception as error:  # noqa: BLE001 - the exception's type is the result
            pipe.send(type(error).__name__)


async def _in_tasks(pipe, start):
    async def serve(queue):
        while call := await queue.get():
            try:
                result = start(*call)
                pipe.send(repr(await result if inspect.isawaitable(result) else result))
            except Exception as error:  # noqa: BLE001 - the exception's type is the result
                pipe.send(type(error).__name__)

    queues = [asyncio.Queue(), asyncio.Queue()]
    async with asyncio.TaskGroup() as tasks:
        for queue in queues:
            tasks.create_task(serve(queue))
        while True:
            caller, *call = await asyncio.to_thread(pipe.recv)
            queues[caller].put_nowait(call)
