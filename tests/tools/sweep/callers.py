"""Adapters that let `program.py` use threads, greenlets or tasks, with this library or redis-py.

The program is written once, as coroutines. With threads and greenlets these never suspend.
"""

import signal
import threading
import time
from urllib.parse import urlsplit


class Interrupt(BaseException):
    """Raised by a signal handler, to simulate `KeyboardInterrupt`."""


class Threads:
    interruption = Interrupt

    def run(self, coroutine):
        try:
            coroutine.send(None)
        except StopIteration:
            return
        raise AssertionError("a blocking caller was suspended")

    def on_signal(self, wanted):
        def handle(_, frame):
            # A late signal may arrive while program.py (`__main__`) records a call's result. Do not
            # raise there, because nothing would catch the exception.
            if wanted() and frame.f_globals["__name__"] != "__main__":
                raise Interrupt

        signal.signal(signal.SIGUSR1, handle)

    def spawn(self, coroutine):
        thread = threading.Thread(target=self.run, args=[coroutine], daemon=True)
        thread.start()
        return thread

    async def join(self, thread):
        thread.join()

    async def sleep(self, seconds):
        time.sleep(seconds)

    async def result(self, value):
        return value

    async def within(self, context, body):
        with context as lock:
            await body(lock)


class Greenlets(Threads):
    """Runs callers as greenlets, in a process that gevent has monkey-patched."""

    def on_signal(self, wanted):
        import gevent

        main, loop = gevent.getcurrent(), gevent.get_hub().loop
        gevent.signal_handler(
            signal.SIGUSR1, loop.run_callback, lambda: wanted() and main.throw(Interrupt)
        )


class Tasks:
    def __init__(self):
        import asyncio

        self._asyncio = asyncio
        self.interruption = asyncio.CancelledError
        self.run, self.spawn, self.sleep = asyncio.run, asyncio.create_task, asyncio.sleep

    def on_signal(self, wanted):
        main = self._asyncio.current_task()
        main.get_loop().add_signal_handler(signal.SIGUSR1, lambda: wanted() and main.cancel())

    async def result(self, awaitable):
        return await awaitable

    join = result

    async def within(self, context, body):
        async with context as lock:
            await body(lock)


class Native:
    """A client of this library, with default settings."""

    def __init__(self, urls, asynchronous):
        if asynchronous:
            from redlock_fast.asyncio import Redlock
        else:
            from redlock_fast import Redlock
        self._client = Redlock(urls)
        self.close = self._client.aclose if asynchronous else self._client.close

    def block(self, kind, name, ttl, wait, **options):
        if wait:
            options["wait"] = wait
        return getattr(self._client, kind)(name, ttl, **options)

    def extend(self, lock, ttl):
        return lock.extend(ttl)

    def remaining(self, lock):
        return lock.remaining()


class RedisPy:
    """A client of redis-py, with default settings, and its own `Lock` or the drop-in."""

    def __init__(self, urls, asynchronous, dropin, timeout, **options):
        import redis.asyncio

        self._lock_class, self._timeout = None, timeout
        if dropin:
            from redlock_fast.compat.redis_lock import Lock

            self._lock_class = Lock
        url = urlsplit(urls[0])
        options["ssl"] = url.scheme == "rediss"
        self._client = (redis.asyncio if asynchronous else redis).Redis(
            host=url.hostname, port=url.port, password=url.password, **options
        )
        self.close = self._client.aclose if asynchronous else self._client.close

    def block(self, kind, name, ttl, wait):
        return self._client.lock(
            name,
            timeout=self._timeout,
            blocking=kind != "try_lock",
            blocking_timeout=wait / 1000 if wait else None,
            lock_class=self._lock_class,
        )

    def extend(self, lock, ttl):
        return lock.extend(ttl / 1000, replace_ttl=True) if self._timeout else lock.owned()

    def remaining(self, lock):
        return None
