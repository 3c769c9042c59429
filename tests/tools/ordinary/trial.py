"""Run one case with its arguments and a rival client, and check the keys and the elapsed time.

Scenarios are coroutines for all APIs. With a blocking API they never suspend, and need no loop.
"""

import asyncio
import contextlib
import hashlib
import inspect
import math
import threading
import time
from collections import ChainMap
from datetime import timedelta

import redis
from generate import Made, parameters, values_of

import redlock_fast
from redlock_fast.testing import LocalMasters

SLACK_S = 4  # added to each time limit: 1 s until a waiter polls, and 3 s for a busy machine
ROUNDING_S = 0.01
LONG_HOLD_S = 70
# How long a rival client holds the lock, in quick and in long cases. If the call under test might
# give up before then, the rival never releases. In the "expiring" state, the rival's key
# expires instead of being released, so no waiter is notified.
RIVAL_S = 0.1
LONG_RIVAL_S = {"held": 64, "expiring": 7}
FENCED = {"quarantine": True, "max_ttl": 2**40}
PTTLS = "local t = {} for i, key in ipairs(KEYS) do t[i] = redis.call('pttl', key) end return t"


class Mismatch(Exception):
    """A result, a duration or the servers' state is not as documented."""


def expect(found, expected, what="the result"):
    if found != expected:
        raise Mismatch(f"{what} is {found!r}, not {expected!r}")


def finish(coroutine):
    """The result of a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a blocking API has suspended")


async def result(value):
    return await value if inspect.isawaitable(value) else value


class Servers:
    """A set of masters, with redis-py clients to inspect them and a rival Redlock client."""

    def __init__(self, stack, count, **options):
        masters = stack.enter_context(LocalMasters(count))
        self.urls, self.ports = list(masters.urls), list(masters.ports)
        self.inspectors = [
            stack.enter_context(redis.Redis.from_url(url, max_connections=1000))
            for url in self.urls
        ]
        self.rival = redlock_fast.Redlock(self.urls, master_timeout=30_000, **options)
        stack.enter_context(self.rival)

    def ttls(self, keys):
        """Return the median ttl in seconds of each key that exists on a majority of the servers."""
        rows = [each.eval(PTTLS, len(keys), *keys) for each in self.inspectors]
        medians = [sorted(column)[len(rows) // 2] for column in zip(*rows, strict=True)]
        return [math.inf if ms == -1 else ms / 1000 for ms in medians if ms != -2]


class Stage:
    def __init__(self, stack):
        self.one, self.three = Servers(stack, 1), Servers(stack, 3)
        self.fenced = Servers(stack, 1, **FENCED)
        self.fenced.rival.enroll()


class Trial:
    """One run of a case.

    Attributes:
        name: a lock name that no other trial uses.
        idle: set once this trial waits or has ended, so that the next trial can start.
        tight: whether the trial has a time limit so short that a busy machine can miss it.
    """

    def __init__(self, case, stage, attempt):
        self.case, self.stage, self.state = case, stage, case.state
        self.api, self.member = case.scenario.api, case.scenario.member
        self.method = self.member.rpartition(".")[2]
        digest = hashlib.sha256(str(case).encode()).digest()
        self.name = f"{digest[:8].hex()}:{attempt}"
        self.servers = stage.three if digest[8] % 3 == 0 else stage.one
        self.idle, self.tight = threading.Event(), False
        self.stack = contextlib.AsyncExitStack()
        self._arguments, self._called = {}, set()

    def run(self):
        async def program():
            async with self.stack:
                await self.case.scenario.program(self)
            assert self.member in self._called, "the scenario has not called its member"

        (asyncio.run if self.api.awaited else finish)(program())

    # -- making calls ----------------------------------------------------------------------------

    def arguments(self, member=None):
        """Return the arguments that `call` will pass, with defaults. A scenario may change them."""
        member = member or self.member
        if member not in self._arguments:
            found = parameters(self.api, member)
            given = {
                name: values_of(self.api.values, member, name)[0]
                for name, each in found.items()
                if each.default is each.empty or name in self.api.always
            } | (self.case.chosen if member == self.member else {})
            made = {n: v.make(self) if isinstance(v, Made) else v for n, v in given.items()}
            defaults = {name: each.default for name, each in found.items()}
            self._arguments[member] = ChainMap(made, defaults)
        return self._arguments[member]

    def start(self, member=None, on=None):
        """Call the API member with this name (default: the one under test), but do not await it."""
        member = member or self.member
        arguments = self.arguments(member)
        positional, keywords = [], dict(arguments.maps[0])
        if self.case.by_position:
            found = parameters(self.api, member)
            names = [name for name, each in found.items() if each.kind is not each.KEYWORD_ONLY]
            while keywords.keys() & names:
                name = names.pop(0)
                positional.append(keywords.pop(name, arguments[name]))
        self._called.add(member)
        function = self.api.find(member) if on is None else getattr(on, member.split(".")[1])
        return function(*positional, **keywords)

    async def call(self, member=None, on=None):
        return await result(self.start(member, on))

    async def outcome(self, on, *errors):
        """The result of the case's method, or the class among `errors` that it has raised."""
        try:
            return await self.call(on=on)
        except errors as error:
            return next(each for each in errors if isinstance(error, each))

    async def enter(self, context, stack=None):
        """Enter a context manager on `stack`. By default it exits when the trial ends."""
        stack = stack or self.stack
        if self.api.awaited:
            return await stack.enter_async_context(context)
        return stack.enter_context(context)

    async def within(self, context, body):
        """Run `body` inside `context`, unless entering it returns None (lock not acquired)."""
        async with contextlib.AsyncExitStack() as stack:
            if await self.enter(context, stack) is not None:
                await body()

    async def decorated(self, decorator, body):
        async def work(order):
            await body()

        await result(decorator(work if self.api.awaited else lambda order: finish(body()))(17))

    async def sleep(self, seconds):
        self.idle.set()
        await result((asyncio if self.api.awaited else time).sleep(seconds))

    def seconds(self, duration, limit=True):
        """Convert a duration from the API's unit to seconds; None becomes infinity.

        `limit` says that the duration is a time limit. A busy machine can miss one below SLACK_S,
        so the trial is then marked as `tight`, which allows a rerun if it fails.
        """
        if duration is None:
            return math.inf
        is_delta = isinstance(duration, timedelta)
        seconds = duration.total_seconds() if is_delta else float(duration) * self.api.unit
        self.tight |= limit and 0 < seconds < SLACK_S
        return seconds

    # -- checking results ------------------------------------------------------------------------

    def expect_duration(self, since, least, most):
        took = time.monotonic() - since
        if not least - ROUNDING_S <= took <= most + SLACK_S:
            raise Mismatch(f"it took {took:.3f} s, not {least:g} to {most:g} s")

    def expect_ttl(self, keys, ttl, since, count=None):
        """Check that all keys, or `count` of them, got this ttl at some time after `since`."""
        found = self.servers.ttls(keys)
        expect(len(found), count or len(keys), "the number of keys")
        least = ttl - (time.monotonic() - since)
        if not all(least - ROUNDING_S <= each <= ttl + ROUNDING_S for each in found):
            raise Mismatch(f"the keys have {found} s left of a ttl of {ttl:g} s")

    async def expect_free(self, keys):
        end = time.monotonic() + SLACK_S
        while self.servers.ttls(keys):
            if time.monotonic() > end:
                raise Mismatch("a key is left")
            await self.sleep(0.02)

    def occupy(self, keys, seconds):
        """Have the rival hold the keys for at least this long."""
        if self.state == "expiring":
            for server in self.servers.inspectors:
                for key in keys:
                    server.set(key, "rival", px=seconds * 1000)
            return
        locks = self.servers.rival.acquire_many(keys, 600_000)
        assert all(locks), "the rival was refused"
        if seconds < math.inf:
            timer = threading.Timer(seconds, self.servers.rival.release_many, [locks])
            timer.start()
            self.stack.callback(timer.cancel)

    async def contend(
        self, attempt, keys, *, wait, ttl, lasts=None, stays=0, refusal=(), count=None
    ):
        """Run `attempt(body)`, against a rival unless the state is "free", and check the result.

        Args:
            attempt: tries to acquire the lock, and awaits `body()` while holding it.
            wait: the minimum and maximum seconds after which the attempt gives up.
            ttl: the expected ttl of the keys, in seconds.
            lasts: the seconds until renewal ends.
            stays: the seconds from the grant for which the keys outlast the attempt.
            refusal: the exception that means that another client holds the lock.
            count: how many of the keys the attempt acquires; by default all.
        """
        busy, entries = 0, []
        occupied = time.monotonic()
        if self.state != "free":
            busy = LONG_RIVAL_S[self.state] if self.case.long else RIVAL_S
            if wait[0] < (busy if self.case.long else 1):
                busy = math.inf
            self.occupy(keys, busy)
            self.idle.set()

        async def body():
            entries.append(time.monotonic())
            assert entries[0] >= occupied + busy - ROUNDING_S, "two holders"
            self.expect_duration(started, 0, busy)
            if count and busy:  # the rival may still be releasing the other keys
                await self.sleep(RIVAL_S)
            self.expect_ttl(keys, ttl, occupied + busy, count)
            if self.case.long and not busy:
                await self.sleep(min(LONG_HOLD_S, max(0, (lasts or ttl) - SLACK_S)))
                self.expect_ttl(keys, ttl, started, count)

        started = time.monotonic()
        try:
            await attempt(body)
        except refusal:
            if entries:
                raise
        expect(len(entries), int(busy < math.inf), "the number of grants")
        if entries and stays:
            assert not any(self.servers.rival.acquire_many(keys, 1000)), "a repeat within min_hold"
            self.expect_ttl(keys, stays, occupied + busy)
        elif entries:
            await self.expect_free(keys)
        else:
            self.expect_duration(started, *wait)
            expect(len(self.servers.ttls(keys)), len(keys), "the number of the rival's keys")
