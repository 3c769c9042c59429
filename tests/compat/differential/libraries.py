"""Adapters that give the compared libraries one interface. Each instance wraps one lock object.

A call is a tuple of a method name and its arguments. Methods that an adapter does not define are
forwarded to its lock.
"""

import asyncio
import sys

from redlock_fast.compat import python_redis_lock

NEVER_S = 10**10  # a duration that stands for "never", and is above the native limit
_BASIC = [("acquire",)] * 5 + [("release",)] * 4


class Library:
    """The base class of the adapters.

    The constructors' `variant` flag toggles one library-specific option, such as `thread_local`.
    `refusals` lists calls to measure while a rival holds the lock, as (repetitions, method, *args).
    `long_waits` lists calls that wait a minute for such a lock. `insist` is a call with a huge
    limit on its wait or its retries.
    """

    servers, prefix, is_async = 3, "", False
    timeouts = (100, 200)
    refusals = ((5, "acquire"), (1, "wait", 1))
    without_delay = ("acquire",)  # the call of `refusals` in which the original never sleeps
    long_waits = ()
    insist = ("wait", NEVER_S)

    def __getattr__(self, verb):
        return getattr(self.lock, verb)

    def acquire(self):
        return self.lock.acquire(blocking=False)

    def wait(self, seconds):
        return self.lock.acquire(timeout=seconds)

    def block(self):
        if self.is_async:
            return self._async_block()
        with self.lock:
            return None

    async def _async_block(self):
        async with self.lock:
            pass


class RedisPy(Library):
    original, drop_in, servers = "redis.lock.Lock", "redis_lock", 1
    timeouts = (100, 200.5, 300, None, None)
    refusals = ((5, "acquire"), (1, "wait", 0.3))
    long_waits = (("wait", 60, 1), ("wait", 60, 0.1))
    calls = (
        *_BASIC,
        *[("acquire", "chosen")] * 2,
        *[("wait", seconds) for seconds in (0.03, 0.09)],
        *[(verb,) for verb in ("block", "owned", "locked", "reacquire", "inherit")],
        *[("extend", *args) for args in ((50, False), (70, True), (0, True), (-20, False))],
    )

    def __init__(self, module, clients, name, timeout, variant):
        self.lock = module.Lock(clients[0], name, timeout, 0.01, False, thread_local=not variant)

    def acquire(self, token=None):
        return self.lock.acquire(token=token)

    def wait(self, seconds, sleep=None):
        self.lock.sleep = sleep or self.lock.sleep
        return self.lock.acquire(blocking=True, blocking_timeout=seconds)

    def inherit(self, token):
        self.lock.local.token = token


class RedisPyAsyncio(RedisPy):
    original, drop_in, is_async = "redis.asyncio.lock.Lock", "redis_lock_asyncio", True


class PythonRedisLock(Library):
    original, drop_in, servers, prefix = "redis_lock.Lock", "python_redis_lock", 1, "lock:"
    timeouts = (100, 200, 300, None, None)
    calls = (
        *_BASIC,
        ("block",),
        ("locked",),
        ("extend",),
        ("extend", 70),
        ("reset",),
        ("inherit",),
        ("read_id",),
        ("release_by_id",),
    )

    def __init__(self, module, clients, name, timeout, variant):
        expire, renews = timeout and max(timeout, 1), timeout == 300
        self.make = lambda token: module.Lock(
            clients[0], name, expire, token, renews, blocking=False
        )
        self.inherit("chosen" if variant else None)
        self.is_permanent = timeout is None

    def inherit(self, token):
        self.lock, self.id = self.make(token), None

    def read_id(self):
        """Note the `id`, if it is one that the drop-in keeps for the object's later locks."""
        if self.is_permanent and python_redis_lock.Lock.default_timeout is None:
            self.id = self.lock.id

    def release_by_id(self):
        if self.id is not None:
            self.make(self.id).release()


class RedlockPy(Library):
    original, drop_in = "redlock.Redlock", "redlock_py"
    calls = (*_BASIC, ("inherit",))
    refusals = ((4, "tries", 1), (2, "tries", 3))
    insist = ("tries", sys.maxsize)

    def __init__(self, module, clients, name, timeout, variant):
        self.lock, self.module = module.Redlock(clients, 1 + variant, 0.005), module
        self.name, self.ms = name, int(timeout * 1000)
        self.inherit(b"none")

    def acquire(self):
        held = self.lock.lock(self.name, self.ms)
        self.held = held or self.held
        if held:
            assert (0 < held.validity < self.ms, held.resource, len(held.key)) == (
                True,
                self.name,
                22,
            )
        return held and True

    def tries(self, count):
        self.lock.retry_count, self.lock.retry_delay = count, 0.05
        return self.acquire()

    def release(self):
        return self.lock.unlock(self.held)

    def inherit(self, token):
        self.held = self.module.Lock(0, self.name, token)


class Pottery(Library):
    original, drop_in, prefix = "pottery.Redlock", "pottery", "redlock:"
    long_waits = (("wait", 60),)
    calls = (*_BASIC, ("extend",), ("extend",), ("locked",), ("block",))

    def __init__(self, module, clients, name, timeout, variant):
        self.lock = (module.AIORedlock if self.is_async else module.Redlock)(
            key=name,
            masters=clients,
            auto_release_time=timeout,
            raise_on_redis_errors=variant,
            context_manager_blocking=False,
        )

    def locked(self):
        return self.lock.locked() > 0


class PotteryAsyncio(Pottery):
    original, is_async = "pottery.AIORedlock", True

    async def locked(self):
        return await self.lock.locked() > 0


class Glasslion(Library):
    original, drop_in = "redlock.RedLock", "redlock"
    calls = (*_BASIC, ("block",), ("inherit",))
    refusals = ((24, "tries", 1), (8, "tries", 3))
    insist = ("tries", sys.maxsize)

    def __init__(self, module, clients, name, timeout, variant):
        self.lock = module.RedLock(name, clients, 1, 5, int(timeout * 1000))
        self.inherit(b"none")

    def acquire(self):
        return self.lock.acquire()

    def tries(self, count):
        # `retry_times` counts all attempts in the original's release 1.2.0, but only the retries in
        # its later code and in the drop-in. Only the latter two have `acquire_with_validity`, so
        # that method shows which meaning applies.
        counts_retries = hasattr(self.lock, "acquire_with_validity")
        self.lock.retry_times, self.lock.retry_delay = count - counts_retries, 30
        return self.acquire()

    def inherit(self, token):
        self.lock.lock_key = token.decode()


class Aioredlock(Library):
    original, drop_in, is_async = "aioredlock.Aioredlock", "aioredlock", True
    timeouts = (100, 200, None)
    internal_s = 50  # below the timeouts, so that it shows if it replaces one of them
    calls = (
        *_BASIC,
        ("acquire", "chosen"),
        ("again", 70),
        *[(verb,) for verb in ("extend", "locked", "inherit", "together")],
    )
    refusals = ((4, "tries", 1), (2, "tries", 3))
    without_delay = ("tries", 1)
    insist = ("tries", sys.maxsize)

    def __init__(self, module, clients, name, timeout, variant):
        self.lock = module.Aioredlock(clients, 1, 0.001, 0.002, self.internal_s)
        self.name, self.timeout, self.held = name, timeout, None

    async def acquire(self, token=None):
        self.held = await self.lock.lock(self.name, self.timeout, token)
        return True

    async def again(self, seconds):
        """Lock with the holder's identifier, and go on with the first lock if that is renewed."""
        if not self.held:
            return False
        second = await self.lock.lock(self.name, seconds, self.held.id)
        if self.held.lock_timeout is not None or not self.held.valid:
            self.held = second
        return True

    async def together(self):
        """Lock twice at once with one identifier. Return whether both locks are valid then."""
        calls = [self.lock.lock(self.name, self.timeout, "chosen") for _ in range(2)]
        locks = await asyncio.gather(*calls, return_exceptions=True)
        for each in locks:
            if isinstance(each, Exception):
                raise each
        self.held = locks[-1]
        return all(each.valid for each in locks)

    async def inherit(self, token):
        await (await self.lock.get_lock(self.name, token.decode())).extend()
        return True

    async def work(self, seconds):
        await asyncio.sleep(seconds)
        return self.held.valid

    def tries(self, count):
        self.lock.retry_count = count
        self.lock.retry_delay_min, self.lock.retry_delay_max = 0.05, 0.06
        return self.acquire()

    def release(self):
        return self.held and self.held.release()

    def extend(self):
        return self.held and self.held.extend()

    def locked(self):
        return self.lock.is_locked(self.name)


LIBRARIES = {
    "redis_py": RedisPy,
    "redis_py_asyncio": RedisPyAsyncio,
    "python_redis_lock": PythonRedisLock,
    "redlock_py": RedlockPy,
    "pottery": Pottery,
    "pottery_asyncio": PotteryAsyncio,
    "glasslion": Glasslion,
    "aioredlock": Aioredlock,
}
