"""With no setting overridden, every call succeeds over TLS despite latency and stalls.

Each job is a small program with its own new client and relays (TLS proxies that add delay). The
network stalls just before each of its calls. Jobs mostly sleep, so they run concurrently. The job
of a drop-in replacement also runs on the library that it replaces, if that can be installed, to
show that existing locks work on such a network.
"""

import asyncio
import inspect
import itertools
import os
import time
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import AsyncExitStack
from functools import partial
from importlib import import_module

import pytest
import redis
import redis.asyncio
from support.relay import Relay

import redlock_fast
import redlock_fast.asyncio

pytestmark = pytest.mark.timing

TTL_MS = 10_000
MAX_JOBS = 32
DATABASES = itertools.cycle(range(1, 16))


async def result_of(value):
    return await value if inspect.isawaitable(value) else value


class Program(AsyncExitStack):
    """A job's environment: calls sync or asyncio code after a network stall, and closes clients."""

    def __init__(self, name, relays, stall_ms):
        super().__init__()
        self.name, self.relays, self.stall_ms = name, relays, stall_ms
        self.urls = [relay.url for relay in relays]
        self.client_bases = ()

    async def call(self, function, *args, **options):
        if self.stall_ms:
            for relay in self.relays:
                relay.stall(self.stall_ms)
        return await result_of(function(*args, **options))

    async def enter(self, context):
        is_async = hasattr(context, "__aenter__")
        return await self.call(context.__aenter__ if is_async else context.__enter__)

    async def exit(self, context):
        is_async = hasattr(context, "__aexit__")
        await self.call(context.__aexit__ if is_async else context.__exit__, None, None, None)

    def closing(self, client):
        close = getattr(client, "aclose", None) or client.close
        self.push_async_callback(lambda: result_of(close()))
        return client

    def clients(self, library):
        bases = self.client_bases
        kind = type("Client", (*bases, library.Redis), {}) if bases else library.Redis
        return [self.closing(kind.from_url(url)) for url in self.urls]


# -- the native API ------------------------------------------------------------------------------

BLOCKS = {
    "lock": lambda client, name: client.lock(name),
    "lock without waiting": lambda client, name: client.lock(name, wait=0),
    "try_lock": lambda client, name: client.try_lock(name),
    "reentrant lock": lambda client, name: client.lock(name, reentrant=True),
    "semaphore": lambda client, name: client.semaphore(name, 3),
    "read lock": lambda client, name: client.read_lock(name),
    "fair lock": lambda client, name: client.lock(name, fair=True),
    "write lock": lambda client, name: client.write_lock(name),
    "lock_all": lambda client, name: client.lock_all([f"{name}:a", f"{name}:b"]),
}


async def block(make, facade, program):
    client = program.closing(facade.Redlock(program.urls))
    for _ in ("while it connects", "connected"):
        context = make(client, program.name)
        assert (await program.enter(context)).held
        await program.exit(context)


async def methods(facade, program):
    client, name, call = program.closing(facade.Redlock(program.urls)), program.name, program.call
    lock = await call(client.acquire, name, TTL_MS, wait=0)
    assert await call(lock.extend)
    assert await call(client.owned, lock)
    assert await call(lock.release)
    assert not await call(client.locked, name)


async def by_token(facade, program):
    client, name, call = program.closing(facade.Redlock(program.urls)), program.name, program.call
    lock = await call(client.acquire, name, TTL_MS)
    context = client.adopted_lock(name, await call(lock.detach), TTL_MS)
    token = await call((await program.enter(context)).detach)
    await program.exit(context)
    assert await call(client.release_token, name, token)


async def fenced(facade, program):
    # `fence=True` needs `quarantine=True`, under which a new server grants no lock for a while
    # unless `enroll` is called. Concurrent enrolls of one database would fail, so each job has its
    # own.
    db = next(DATABASES)
    urls = [url.replace("/0?", f"/{db}?") for url in program.urls]
    client = program.closing(facade.Redlock(urls, quarantine=True))
    await program.call(client.enroll)
    context = client.lock(program.name, fence=True)
    assert (await program.enter(context)).fence
    await program.exit(context)


async def batch(facade, program):
    client, call = program.closing(facade.Redlock(program.urls)), program.call
    locks = await call(client.acquire_many, [f"{program.name}:{i}" for i in range(20)], TTL_MS)
    assert all(locks)
    assert all(await call(client.extend_many, locks))
    assert all(await call(client.release_many, locks))


async def held_elsewhere(facade, program):
    holder, other = (program.closing(facade.Redlock(program.urls)) for _ in range(2))
    assert await program.call(holder.acquire, program.name, 6 * TTL_MS)
    assert await program.call(other.acquire, program.name, TTL_MS, wait=0) is None
    assert await program.call(other.acquire, program.name, TTL_MS) is None


async def waiter(facade, program):
    holder = program.closing(redlock_fast.Redlock(program.urls))
    client = program.closing(facade.Redlock(program.urls))
    lock = await program.call(holder.acquire, program.name, 6 * TTL_MS)
    # `wait_lost` delays the release by 2 s, so that the acquire below is probably waiting by then.
    # The test is also valid if it is not.
    release = program.enter_context(ThreadPoolExecutor(1)).submit(
        lambda: lock.wait_lost(2000) or lock.release()
    )
    assert await program.call(client.acquire, program.name, TTL_MS, wait=20_000)
    assert release.result()


async def renewed(facade, program):
    client = program.closing(facade.Redlock(program.urls))
    context = client.lock(program.name)
    lock = await program.enter(context)
    for _ in range(11):  # hold the lock for longer than the default ttl of 10 s
        await program.call(asyncio.sleep, 1)
    assert await program.call(client.owned, lock)
    await program.exit(context)


def for_both_facades(jobs):
    facades = redlock_fast, redlock_fast.asyncio
    return {f"{m.__name__} {name}": partial(job, m) for m in facades for name, job in jobs.items()}


NATIVE = for_both_facades(
    {name: partial(block, make) for name, make in BLOCKS.items()}
    | {job.__name__: job for job in (methods, by_token, fenced, batch, held_elsewhere, waiter)}
)

# -- drop-ins and their originals ----------------------------------------------------------------


def subclass(kind):
    """Return a throwaway subclass of the lock class `kind`.

    The original libraries cache scripts on the class, which would leak a client into later tests.
    """
    return type(kind.__name__, (kind,), {"__slots__": ()})


async def redis_py(library, module, program):
    lock = subclass(module.Lock)(program.clients(library)[0], program.name, timeout=30)
    assert await program.call(lock.acquire, blocking=False)
    assert await program.call(lock.reacquire)
    await program.call(lock.release)


async def redis_py_short_wait(library, module, program):
    client = program.clients(library)[0]
    lock = subclass(module.Lock)(client, program.name, timeout=30, blocking_timeout=0.05)
    assert await program.call(lock.acquire)
    await program.call(lock.release)


async def python_redis_lock(module, program):
    lock = module.Lock(program.clients(redis)[0], program.name, expire=30)
    assert await program.call(lock.acquire, blocking=False)
    await program.call(lock.extend)
    await program.call(lock.release)


async def redlock_py(module, program):
    manager = module.Redlock(program.clients(redis))
    lock = await program.call(manager.lock, program.name, 3 * TTL_MS)
    assert lock
    await program.call(manager.unlock, lock)


async def pottery(library, module, program):
    kind = subclass(module.Redlock if library is redis else module.AIORedlock)
    lock = kind(key=program.name, masters=program.clients(library), auto_release_time=30)
    assert await program.call(lock.acquire, blocking=False)
    await program.call(lock.extend)
    await program.call(lock.release)


async def glasslion(module, program):
    lock = module.RedLock(program.name, program.clients(redis))
    assert await program.call(lock.acquire)
    assert await program.call(lock.locked)
    await program.call(lock.release)


async def aioredlock(module, program):
    manager = module.Aioredlock(program.clients(redis.asyncio))
    program.push_async_callback(manager.destroy)
    lock = await program.call(manager.lock, program.name, 30)
    await program.call(lock.extend)
    await program.call(lock.release)


def drop_in(name, original, job, *args):
    modules = filter(None, (f"redlock_fast.compat.{name}", original))
    suffix = f" ({', '.join(each.__name__ for each in (job, *args))})"
    return {module + suffix: partial(job, *args, import_module(module)) for module in modules}


DROP_INS = (
    drop_in("redis_lock", "redis.lock", redis_py, redis)
    | drop_in("redis_lock_asyncio", "redis.asyncio.lock", redis_py, redis.asyncio)
    | drop_in("redis_lock", "redis.lock", redis_py_short_wait, redis)
    | drop_in("redis_lock_asyncio", "redis.asyncio.lock", redis_py_short_wait, redis.asyncio)
    | drop_in("python_redis_lock", "redis_lock", python_redis_lock)
    | drop_in("redlock_py", "redlock", redlock_py)
    | drop_in("pottery", "pottery", pottery, redis)
    | drop_in("pottery", "pottery", pottery, redis.asyncio)
    | drop_in("redlock", None, glasslion)
    | drop_in("aioredlock", None, aioredlock)
)


class Custom:
    """A mixin for redis-py clients that overrides `execute_command`.

    A drop-in may not bypass such a client with its own connections, and must send through it. This
    is called the direct path.
    """

    def execute_command(self, *args, **options):
        return super().execute_command(*args, **options)


async def on_the_direct_path(job, program):
    program.client_bases = (Custom,)
    await job(program)


DIRECT = {
    f"{name}, direct": partial(on_the_direct_path, job)
    for name, job in DROP_INS.items()
    if name.startswith("redlock_fast")
}

# -- tests ---------------------------------------------------------------------------------------


def wait_for_spare_cpu(net):
    """Wait up to 2 s until the thread that runs the relays responds without delay.

    All relays share that thread, and the GIL with the jobs. If jobs start faster than it completes
    their TLS handshakes, it adds stalls of seconds, which are outages and not this test's subject.
    """
    deadline = time.monotonic() + 2
    prompt = 0
    while prompt < 4 and (start := time.monotonic()) < deadline:
        net.call(asyncio.sleep(0.004))
        prompt = prompt + 1 if time.monotonic() - start < 0.015 else 0


@pytest.fixture
def run_jobs(make_local_masters, net, certs, monkeypatch):
    # redis-py loads the system's CA certificates for each connection, which is slow. Replace them
    # with the test's CA.
    monkeypatch.setenv("SSL_CERT_FILE", certs.ca)
    monkeypatch.setenv("SSL_CERT_DIR", os.path.dirname(certs.ca))

    async def run_one(job, program):
        async with program:
            await job(program)

    def run(jobs, networks, servers=1):
        """Run each job on each network, given as (round trip, stall) in ms."""
        masters = make_local_masters(servers)
        programs = {}
        for round_trip_ms, stall_ms in networks:
            for name, job in jobs.items():
                relays = [Relay(net, certs, master, round_trip_ms) for master in masters]
                label = f"{name}, round trip {round_trip_ms} ms, stalls {stall_ms} ms"
                programs[Program(label, relays, stall_ms)] = job
        runs = {}
        with ThreadPoolExecutor(MAX_JOBS) as pool:
            for program, job in programs.items():
                if len(running := [run for run in runs.values() if not run.done()]) == MAX_JOBS:
                    wait(running, return_when=FIRST_COMPLETED)
                wait_for_spare_cpu(net)
                runs[program.name] = pool.submit(asyncio.run, run_one(job, program))
        failed = {name: run.exception() for name, run in runs.items() if run.exception()}
        for name, error in failed.items():
            error.add_note(f"in the job: {name}")
        if failed:
            raise BaseExceptionGroup("\n".join(["jobs failed:", *failed]), [*failed.values()])

    return run


def test_a_lock_block_and_the_drop_ins_succeed_with_latency_and_short_stalls(run_jobs):
    jobs = for_both_facades({"lock": partial(block, BLOCKS["lock without waiting"])}) | DROP_INS
    run_jobs(jobs, [(80, 150)])


@pytest.mark.extra
def test_all_calls_succeed_on_a_near_server_that_stalls(run_jobs):
    run_jobs(NATIVE | DROP_INS, [(1, 150), (1, 900)])


@pytest.mark.extra
def test_all_calls_succeed_on_a_distant_server(run_jobs):
    run_jobs(NATIVE | DROP_INS, [(80, 0), (300, 0)])


@pytest.mark.extra
def test_all_calls_succeed_on_three_distant_servers_that_stall(run_jobs):
    run_jobs(NATIVE | DROP_INS | DIRECT, [(80, 300)], servers=3)


@pytest.mark.slow
def test_drop_ins_succeed_despite_stalls_of_several_seconds(run_jobs):
    run_jobs(DROP_INS | DIRECT, [(1, 3500)])


@pytest.mark.slow
def test_a_lock_is_renewed_past_its_ttl(run_jobs):
    run_jobs(for_both_facades({"renewed": renewed}), [(1, 900), (80, 300), (300, 0)])
