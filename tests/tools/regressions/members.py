"""A process that `fleet.py` starts to run many clients: default `Redlock`s, and drop-ins.

It imports the build under test, locks until stdin is closed, and then writes a report.
"""

import json
import math
import os
import random
import sys
import time
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path

import redis.asyncio

from redlock_fast import LockLost, NoQuorum, NotAcquired, Redlock
from redlock_fast import asyncio as aio
from redlock_fast.compat import (
    aioredlock,
    pottery,
    python_redis_lock,
    redis_lock,
    redis_lock_asyncio,
    redlock,
    redlock_py,
)

sys.path.insert(1, str(Path(__file__).resolve().parents[2]))

from tools.soak import logs
from tools.soak.run import CLIENTS, Board, Crowd, result_of, run_workers
from tools.soak.topologies import imitate_dns

TTL_S = 10  # the default ttl of `Redlock.lock`
SHARED_PAUSE_S = 1  # the mean pause between two calls for a contended lock


class Member(Crowd):
    """One client of the fleet. Worker 0 takes uncontended locks, and worker 1 contended ones.

    Each call is recorded as (is contended, start time, seconds until its result, outcome).
    """

    shared_names = 2
    holds_s = (0.01, 0.05, 1)  # hold times of a contended lock; the last outlasts all finite waits

    def __init__(self, board, journal, kind, name, urls, wait, pause_s):
        self.name, self.urls, self.wait, self.pause_s = name, urls, wait, pause_s
        self.calls = []
        super().__init__(board, journal, self.open(kind), kind, name, [])

    @property
    def notice_s(self):
        """How long this client may take to log a server's failure or recovery.

        A sync client reads its sockets only during calls, and a call returns once a quorum has
        replied. So a distant server's reply can stay unread until the next call.
        """
        return max(logs.NOTICE_S, 3 * self.pause_s + 0.5)

    def open(self, kind):
        """Return the context manager that closes the client."""
        return (Redlock if kind == "threads" else aio.Redlock)(self.urls)

    def block(self, name):
        return self.entered(self.client.lock(name, wait=self.wait))

    async def work(self, number):
        draw = random.Random(f"{self.seed} {number}")
        await self.sleep(draw.uniform(0, 1))
        is_shared = number == 1
        pause_s = SHARED_PAUSE_S if is_shared else self.pause_s
        while not self.stop:
            await self.call(draw, is_shared)
            await self.sleep(draw.uniform(0.5, 1.5) * pause_s)

    async def call(self, draw, is_shared):
        start, granted, outcome = time.monotonic(), math.inf, "ok"
        shared = draw.randrange(self.shared_names)
        name = f"shared:{shared}" if is_shared else f"free:{start}:{self.name}"
        try:
            async with self.block(name) as lock:
                granted = time.monotonic()
                if is_shared and lock is not None:
                    await self.hold({shared: lock}, draw.choice(self.holds_s))
                elif is_shared:
                    await self.sleep(draw.choice(self.holds_s))
        except NotAcquired:
            outcome = "refused"
        except Exception as error:  # noqa: BLE001 - exception types differ among the drop-ins
            outcome = f"{type(error).__name__}: {error}"
            self.failed_calls.append(time.monotonic())
        self.calls.append((is_shared, start, min(granted, time.monotonic()) - start, outcome))


class Scheduler(Member):
    """Tries one shared lock at each multiple of `pause_s`, at the same time as other schedulers."""

    shared_names, holds_s = 1, (0.05,)

    async def work(self, number):
        draw = random.Random(self.seed)
        while not self.stop:
            await self.sleep(self.pause_s - time.monotonic() % self.pause_s)
            await self.call(draw, True)


class Leader(Member):
    """A candidate in a leader election: waits indefinitely for one lock, and then keeps it."""

    @property
    def notice_s(self):
        # A holder notices a server's failure or recovery when it renews, every third of the ttl. A
        # sync client can leave a distant server's reply unread until the renewal after that.
        renewals = 2 if self.kind == "threads" else 1
        return renewals * TTL_S / 3 + 1

    async def work(self, number):
        while not self.stop:
            with suppress(LockLost, NoQuorum):
                async with self.entered(
                    self.client.lock(f"leader:{self.kind}", wait=math.inf)
                ) as lock:
                    while not (self.stop or lock.lost):
                        await self.sleep(self.pause_s)


class DropIn(Member):
    """A client that uses a drop-in, with the arguments that best approximate `wait`."""

    def open(self, kind):
        module = redis if kind == "threads" else redis.asyncio
        self.servers = [module.Redis.from_url(url) for url in self.urls]
        self.blocking, self.timeout_s = self.wait != 0, self.wait / 1000 if self.wait else None
        return nullcontext()

    def verbs(self, name):
        """Return a function that tries to acquire the lock, and one that releases it."""
        raise NotImplementedError

    @asynccontextmanager
    async def block(self, name):
        acquire, release = self.verbs(name)
        if not await result_of(acquire()):
            raise NotAcquired("taken")
        try:
            yield None
        finally:
            await result_of(release())


class RedisPy(DropIn):
    def verbs(self, name):
        module = redis_lock if self.kind == "threads" else redis_lock_asyncio
        lock = self.servers[0].lock(name, TTL_S, lock_class=module.Lock, thread_local=False)
        options = {"blocking": self.blocking, "blocking_timeout": self.timeout_s}
        return partial(lock.acquire, **options), lock.release


class PythonRedisLock(DropIn):
    def verbs(self, name):
        lock = python_redis_lock.Lock(self.servers[0], name, TTL_S)
        return partial(lock.acquire, self.blocking, self.timeout_s), lock.release


class Pottery(DropIn):
    def verbs(self, name):
        facade = pottery.Redlock if self.kind == "threads" else pottery.AIORedlock
        lock = facade(key=name, masters=self.servers)
        options = {"blocking": self.blocking, "timeout": self.timeout_s or -1}
        return partial(lock.acquire, **options), lock.release


class RedlockPy(DropIn):
    def open(self, kind):
        self.manager = redlock_py.Redlock(self.urls, retry_count=1 if self.wait == 0 else None)
        return nullcontext()

    def verbs(self, name):
        lock = self.manager.lock(name, TTL_S * 1000)
        return lambda: lock, lambda: self.manager.unlock(lock)


class Glasslion(DropIn):
    def open(self, kind):
        self.factory = redlock.RedLockFactory([{"url": url} for url in self.urls])
        return nullcontext()

    def verbs(self, name):
        options = {"retry_times": 0} if self.wait == 0 else {}
        lock = self.factory.create_lock(name, ttl=TTL_S * 1000, **options)
        return lock.acquire, lock.release


class Aioredlock(DropIn):
    @asynccontextmanager
    async def open(self, kind):
        self.manager = aioredlock.Aioredlock(self.urls, retry_count=1 if self.wait == 0 else 3)
        yield
        await self.manager.destroy()

    @asynccontextmanager
    async def block(self, name):
        try:
            lock = await self.manager.lock(name, TTL_S)
        except aioredlock.LockAcquiringError as error:
            raise NotAcquired("taken") from error
        async with lock:
            yield None


def main(path, me, stall_s, roster):
    (journal := logs.Journal(stall_s)).attach()
    imitate_dns(os.path.dirname(path))
    board, kind = Board(path, me), CLIENTS[me]
    members, works = [], []
    for style, name, urls, wait, pause_s, workers in roster:
        members.append(member := globals()[style](board, journal, kind, name, urls, wait, pause_s))
        works += map(member.work, range(workers))
    Path(f"{path}.{me}").touch()  # tells the parent that this process is ready
    span = run_workers(kind, members, works)
    report = {"records": journal.records, "members": {}}
    for member in members:
        records = [r for r in journal.records if f"-{member.name}." in r.master]
        witness = logs.Witness(*span, records, journal.stalls, member.failed_calls, member.notice_s)
        report["members"][member.name] = witness, member.calls
    Path(f"{path}.{me}").write_text(json.dumps(report))


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
