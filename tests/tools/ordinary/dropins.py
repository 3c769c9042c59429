"""Argument values and scenarios for the drop-ins, on both of their paths.

On the fast path, a drop-in uses this library's connections. On the direct path, which a subclassed
redis-py client forces, it sends its commands through that client.

Scenarios always pass their servers, because the default would use any Redis on localhost.
"""

import math
import time
from dataclasses import replace
from functools import partial

import redis
import valkey
import values as v
from generate import BOOLS, Api, Made, scenario
from support import arguments
from trial import expect, result

STATES = "free", "held"
LONG_STATES = *STATES, "expiring"
WAITS = v.in_seconds(arguments.WAITS)
TTLS_MS = (*arguments.TTLS, arguments.SHORT_TTL)
TTLS = v.in_seconds(TTLS_MS)
LONG_TTLS = v.in_seconds(v.LONG_TTLS)
TTL_S = 30  # the ttl of a lock that a scenario acquires only as setup
RENEWED_S = 10  # the ttl for `auto_renewal`, which needs one


def both_paths(module, values, long_values, name=None, **more):
    fast = Api(name or module, f"redlock_fast.compat.{module}", values, long_values, **more)
    # With a subclassed redis-py client, a waiting drop-in polls. That costs too much CPU time, so
    # this variant omits the long waits for a held lock.
    fewer = long_values | {"held": {}}
    return fast, replace(fast, name=f"{fast.name}+subclass", long_values=fewer, subclassed=True)


def long_waits(names, unlimited):
    waits = {state: v.in_seconds(each) for state, each in v.LONG_WAITS.items()}
    waits["held"] += (unlimited,)
    return {state: dict.fromkeys(names.split(), each) for state, each in waits.items()}


def holding(t, lock, acquire):
    """Return a coroutine function that runs a body while holding `lock`.

    It calls the method named `acquire` if the case tests that, and otherwise uses a with-block.
    """

    async def attempt(body):
        if t.member != acquire:
            await t.within(lock, body)
        elif await t.call(on=lock):
            await body()
            await result(lock.release())

    return attempt


async def prepare(t, lock):
    """Acquire the lock, and release it if the state is "free". Returns whether it is held."""
    expect(await result(lock.acquire()), True)
    if t.state == "free":
        await result(lock.release())
    return t.state == "held"


async def expect_key(t, key, ttl, since):
    """Check that the key has this ttl, or that it is deleted if `ttl` is falsy."""
    await result(t.expect_ttl([key], ttl, since) if ttl else t.expect_free([key]))


# -- redis-py ------------------------------------------------------------------------------------

VALUES = {
    "redis": tuple(map(v.single, (*v.CLIENTS, v.VALKEY))),
    "name": v.NAMES,
    "timeout": (*TTLS, None, 0),
    "sleep": (0.01, 0.25),
    "blocking_timeout": (*WAITS, None, math.inf),
    "token": ("mine", b"mine"),
    "expected_token": (b"mine", "mine"),
    "additional_time": TTLS,
    "Lock.acquire.sleep": (None, 0.01, 0.25),
    "Lock.acquire.blocking": (None, *BOOLS),
    "Lock.acquire.token": (None, "mine", b"mine"),
    **dict.fromkeys(("blocking", "thread_local", "raise_on_release_error", "replace_ttl"), BOOLS),
}
LONG = {"free": {"timeout": (*LONG_TTLS, None)}, **long_waits("blocking_timeout", None)}
REDIS_PY = (
    *both_paths("redis_lock", VALUES, LONG, always=("timeout",)),
    *both_paths("redis_lock_asyncio", VALUES, LONG, always=("timeout",), awaited=True),
)
LOCK_ERRORS = redis.exceptions.LockError, valkey.exceptions.LockError


@scenario(REDIS_PY, "Lock Lock.acquire", STATES, LONG_STATES)
async def redis_py_acquire(t):
    overrides = {n: each for n, each in t.arguments("Lock.acquire").items() if each is not None}
    given = {**t.arguments("Lock"), **overrides}
    wait = t.seconds(given["blocking_timeout"]) if given["blocking"] else 0
    # A polling caller gives up early if its next poll would come after the timeout.
    polls = t.api.subclassed or "token" in given
    await t.contend(
        holding(t, t.start("Lock"), "Lock.acquire"),
        [given["name"]],
        wait=(wait - given["sleep"] * polls, wait),
        ttl=t.seconds(given["timeout"] or None),
        lasts=t.seconds(given["timeout"] or None),
        refusal=LOCK_ERRORS if t.member == "Lock" else (),
    )


@scenario(REDIS_PY, "Lock.extend Lock.reacquire Lock.release Lock.locked Lock.owned", STATES)
@scenario(REDIS_PY, "Lock.do_extend Lock.do_reacquire Lock.register_scripts", ("held",))
async def redis_py_use(t):
    lock, given, since = t.start("Lock"), t.arguments(), time.monotonic()
    held = await prepare(t, lock)
    ttl = t.seconds(given.get("additional_time", 0)) + TTL_S * (not given.get("replace_ttl"))
    if held:
        expected = None if t.method in ("release", "register_scripts") else True
    else:
        expected = False if t.method in ("locked", "owned") else LOCK_ERRORS[0]
    expect(await t.outcome(lock, *LOCK_ERRORS), expected)
    await expect_key(t, t.name, held and t.method != "release" and ttl, since)


@scenario(REDIS_PY, "Lock.do_acquire", STATES)
@scenario(REDIS_PY, "Lock.do_release")
async def redis_py_hooks(t):
    async def attempt(body):
        if await t.call("Lock.do_acquire", lock):
            await body()
            await t.call("Lock.do_release", lock)

    lock = t.start("Lock")
    await t.contend(attempt, [t.name], wait=(0, 0), ttl=TTL_S)


# -- python-redis-lock ---------------------------------------------------------------------------

PYTHON_REDIS_LOCK = both_paths(
    "python_redis_lock",
    {
        "redis_client": tuple(map(v.single, v.CLIENTS)),
        "name": v.TEXTS,
        "expire": (*TTLS, None, 0),
        "Lock.extend.expire": (*TTLS, None),
        "id": (None, "mine", b"mine"),
        "signal_expire": (0, 50, 90_000),
        "timeout": (*WAITS, None),
        **dict.fromkeys(("auto_renewal", "strict", "blocking"), BOOLS),
    },
    {
        "free": {"expire": (*LONG_TTLS, None), "auto_renewal": (True,)},
        **long_waits("timeout", None),
    },
)


@scenario(PYTHON_REDIS_LOCK, "Lock Lock.acquire", STATES, LONG_STATES)
async def python_redis_lock_acquire(t):
    settings, given = t.arguments("Lock"), t.arguments("Lock.acquire")
    if settings["auto_renewal"]:
        settings["expire"] = settings["expire"] or RENEWED_S
    if not given["blocking"]:
        given["timeout"] = None
    wait = t.seconds(given["timeout"] or None) if given["blocking"] and settings["blocking"] else 0
    await t.contend(
        holding(t, t.start("Lock"), "Lock.acquire"),
        [f"lock:{settings['name']}"],
        wait=(wait, wait),
        ttl=t.seconds(settings["expire"] or None),
        lasts=math.inf if settings["auto_renewal"] else t.seconds(settings["expire"] or None),
        refusal=t.api.find("NotAcquired") if t.member == "Lock" else (),
    )


@scenario(PYTHON_REDIS_LOCK, "Lock.extend Lock.release Lock.locked Lock.get_owner_id", STATES)
@scenario(PYTHON_REDIS_LOCK, "Lock.reset Lock.register_scripts", STATES)
async def python_redis_lock_use(t):
    t.arguments("Lock")["expire"] = TTL_S
    lock, error, since = t.start("Lock"), t.api.find("NotAcquired"), time.monotonic()
    held = await prepare(t, lock)
    ttl = t.seconds(t.arguments().get("expire") or TTL_S)
    expected = {"get_owner_id": lock.id} if held else {"extend": error, "release": error}
    expect(await t.outcome(lock, error), (expected | {"locked": held}).get(t.method))
    stays = held and t.method not in ("release", "reset")
    await expect_key(t, f"lock:{t.name}", stays and ttl, since)


@scenario(PYTHON_REDIS_LOCK, "reset_all")
async def python_redis_lock_reset(t):
    # `reset_all` deletes all "lock:" keys, so use a server on which no other scenario has any.
    t.servers = t.stage.fenced
    t.servers.inspectors[0].set(f"lock:{t.name}", "rival")
    await t.call()
    await t.expect_free([f"lock:{t.name}"])


# -- redlock-py ----------------------------------------------------------------------------------

REDLOCK_PY = both_paths(
    "redlock_py",
    {
        "connection_list": (*v.CLIENTS, v.URLS, v.DICTS, v.single(v.URLS)),
        "retry_count": (None, 0, 1, 100),
        "retry_delay": (None, 0, 0.001, 0.3, 1),
        "resource": (*v.NAMES, Made("int", lambda t: int(t.name.replace(":", ""), 16))),
        "ttl": TTLS_MS,
        "lock": (v.LOCK, Made("copy", lambda t: type(t.lock)(*t.lock))),
        "server": (v.single(v.CLIENTS[0]),),
        "val": (b"mine", "mine"),
    },
    {
        "free": {"ttl": v.LONG_TTLS},
        "held": {"retry_delay": (5.5, 18)},
        "expiring": {"retry_count": (150,)},
    },
)


@scenario(REDLOCK_PY, "Redlock Redlock.lock", STATES, LONG_STATES)
async def redlock_py_acquire(t):
    async def attempt(body):
        started = time.monotonic()
        if lock := await t.call("Redlock.lock", manager):
            await body()
            manager.unlock(lock)
        else:
            t.expect_duration(started, wait + pause, longest)

    manager = await t.enter(t.start("Redlock"))
    count, delay = (t.arguments("Redlock")[name] for name in ("retry_count", "retry_delay"))
    pause = 0.2 if delay is None else delay
    # The time until the last attempt starts. By default there are 3 attempts, with 2 pauses.
    wait = (2 if count is None else max(count - 1, 0)) * pause
    longest = (wait + pause) * 1.25
    given = t.arguments("Redlock.lock")
    keys, ttl = [v.encoded(given["resource"])], t.seconds(given["ttl"] / 1000)
    await t.contend(attempt, keys, wait=(wait, longest), ttl=ttl)


@scenario(REDLOCK_PY, "Redlock.extend Redlock.unlock Redlock.close Redlock.get_unique_id", STATES)
async def redlock_py_use(t):
    manager, since = await t.enter(t.start("Redlock")), time.monotonic()
    t.lock = manager.lock(t.name, TTL_S * 1000)
    if not (held := t.state == "held"):
        manager.unlock(t.lock)
    ttl = t.seconds(t.arguments().get("ttl", TTL_S * 1000) / 1000)
    expected = {"extend": held, "get_unique_id": True}.get(t.method, False)
    expect(bool(await t.call(on=manager)), expected)
    await expect_key(t, t.name, held and t.method != "unlock" and ttl, since)


@scenario(REDLOCK_PY[:1], "Redlock.lock_instance", STATES)
@scenario(REDLOCK_PY[:1], "Redlock.unlock_instance")
async def redlock_py_hooks(t):
    async def attempt(body):
        if await t.call("Redlock.lock_instance", manager):
            await body()
            await t.call("Redlock.unlock_instance", manager)

    given, name = t.arguments("Redlock.lock_instance"), t.arguments()["resource"]
    given["resource"] = t.arguments("Redlock.unlock_instance")["resource"] = name
    manager = await t.enter(t.start("Redlock"))
    await t.contend(attempt, [v.encoded(name)], wait=(0, 0), ttl=t.seconds(given["ttl"] / 1000))


# -- glasslion's redlock -------------------------------------------------------------------------

URL_DICTS = Made("dicts with URLs", lambda t: [{"url": url} for url in t.servers.urls])
GLASSLION = both_paths(
    "redlock",
    {
        "resource": v.NAMES,
        "connection_details": (*v.CLIENTS, v.URLS, v.DICTS, URL_DICTS),
        "retry_times": (0, 1, 5),
        "retry_delay": (0, 1, 300),
        "ttl": TTLS_MS,
        "created_by_factory": (False,),  # only `create_lock` may pass True
        "node": (Made("node", lambda t: t.lock.redis_nodes[0]),),
    },
    {"free": {"ttl": v.LONG_TTLS}, "held": {"retry_delay": (11_000,)}},
    always=("connection_details",),
    forwards={"ReentrantRedLock": "RedLock"},
    unit=0.001,
)


def of_both_classes(methods):
    return " ".join(f"RedLock.{each} ReentrantRedLock.{each}" for each in methods.split())


@scenario(GLASSLION, f"RedLock ReentrantRedLock {of_both_classes('acquire')}", STATES, STATES)
async def glasslion_acquire(t):
    kind = t.member.partition(".")[0]
    given = t.arguments(kind)
    await t.contend(
        holding(t, t.start(kind), f"{kind}.acquire"),
        [given["resource"]],
        wait=(0, (given["retry_times"] + 1) * given["retry_delay"] / 1000),
        ttl=t.seconds(given["ttl"]),
        refusal=t.api.find("RedLockError") if t.member == kind else (),
    )


@scenario(GLASSLION, "RedLockFactory RedLockFactory.create_lock", STATES)
async def glasslion_factory(t):
    given = t.arguments("RedLockFactory.create_lock")
    given.update(ttl=TTL_S * 1000, retry_times=1, retry_delay=10)
    lock = t.start("RedLockFactory.create_lock", t.start("RedLockFactory"))
    attempt, refusal = holding(t, lock, None), t.api.find("RedLockError")
    await t.contend(attempt, [given["resource"]], wait=(0, 0.02), ttl=TTL_S, refusal=refusal)


@scenario(GLASSLION, of_both_classes("release locked acquire_node release_node"), STATES)
@scenario(GLASSLION, of_both_classes("acquire_with_validity"))
async def glasslion_use(t):
    t.servers, since = t.stage.one, time.monotonic()
    t.lock = t.start(t.member.partition(".")[0])
    held = await prepare(t, t.lock)
    found = await t.call(on=t.lock)
    if "release" not in t.method:
        expect(bool(found), held == (t.method == "locked"))
    stays = held if t.method == "locked" else "acquire" in t.method
    await expect_key(t, t.name, stays and 100, since)


# -- pottery -------------------------------------------------------------------------------------

VALUES = {
    "key": v.TEXTS,
    "masters": (*v.CLIENTS, Made("set", lambda t: set(v.clients(t)))),
    "auto_release_time": TTLS,
    "num_extensions": (0, 100, None),
    "raise_on_redis_errors": (*BOOLS, None),
    **dict.fromkeys(("timeout", "context_manager_timeout"), (*WAITS, -1)),
    **dict.fromkeys(("blocking", "context_manager_blocking"), BOOLS),
}
LONG = {
    "free": {"auto_release_time": LONG_TTLS},
    **long_waits("timeout context_manager_timeout", -1),
}
POTTERY = both_paths("pottery", VALUES, LONG, always=("masters",))
AIO_POTTERY = both_paths(
    "pottery", VALUES, LONG, "pottery_asyncio", always=("masters",), awaited=True
)


@scenario(POTTERY, "Redlock Redlock.acquire", STATES, LONG_STATES)
@scenario(AIO_POTTERY, "AIORedlock AIORedlock.acquire", STATES, LONG_STATES)
@scenario(POTTERY + AIO_POTTERY, "synchronize", STATES, ("expiring",))
async def pottery_acquire(t):
    kind = t.member.partition(".")[0]
    settings, given = t.arguments(kind), t.arguments()
    prefix = "" if "timeout" in given else "context_manager_"
    blocking, timeout = given[f"{prefix}blocking"], given[f"{prefix}timeout"]
    if not blocking:
        given[f"{prefix}timeout"] = -1
    wait = t.seconds(None if timeout == -1 else timeout) if blocking else 0
    lock = t.start(kind)
    decorates = kind == "synchronize"
    await t.contend(
        partial(t.decorated, lock) if decorates else holding(t, lock, f"{kind}.acquire"),
        [f"redlock:{settings['key']}"],
        wait=(wait, wait),
        ttl=t.seconds(settings["auto_release_time"]),
        refusal=t.api.find("QuorumNotAchieved") if t.member == kind else (),
    )


@scenario(POTTERY, "Redlock.locked Redlock.extend Redlock.release", STATES)
@scenario(AIO_POTTERY, "AIORedlock.locked AIORedlock.extend AIORedlock.release", STATES)
async def pottery_use(t):
    lock, since = t.start(t.member.partition(".")[0]), time.monotonic()
    held = await prepare(t, lock)
    if t.method == "locked":
        expect(0 < await t.call(on=lock) <= 10, held)
    else:
        error = t.api.find(f"{t.method.title()}UnlockedLock")
        expect(await t.outcome(lock, error), None if held else error)
    await expect_key(t, f"redlock:{t.name}", held and t.method != "release" and 10, since)


@scenario(POTTERY[:1], "ContextTimer ContextTimer.start ContextTimer.stop ContextTimer.elapsed")
async def pottery_timer(t):
    timer, since = t.start("ContextTimer"), time.monotonic()
    t.start("ContextTimer.start", timer)
    t.start("ContextTimer.stop", timer)
    t.expect_duration(since, t.start("ContextTimer.elapsed", timer) / 1000, 0)


# -- aioredlock ----------------------------------------------------------------------------------

PAIRS = Made("pairs", lambda t: [("127.0.0.1", port) for port in t.servers.ports])
AIOREDLOCK = both_paths(
    "aioredlock",
    {
        "redis_connections": (*v.CLIENTS, v.URLS, v.DICTS, PAIRS),
        # A retry takes up to 1 s, so 20 of them end before a case counts as hung (after 30 s).
        "retry_count": (1, 2, 20),
        "retry_delay_min": (0.001, 0.2),
        "retry_delay_max": (0.2, 1),
        "internal_lock_timeout": TTLS,
        "resource": v.TEXTS,
        "lock_timeout": (*TTLS, None),
        "lock_identifier": (None, "mine"),
        "lock": (v.LOCK,),
        "resource_or_lock": (v.NAME, v.LOCK),
        "Aioredlock.get_lock.resource": (v.NAME,),
        "Aioredlock.get_lock.lock_identifier": (Made("id", lambda t: t.lock.id),),
    },
    {
        "free": {"lock_timeout": (*LONG_TTLS, None), "internal_lock_timeout": LONG_TTLS},
        "held": {"retry_count": (700,), "retry_delay_max": (11,)},
        "expiring": {"retry_count": (300,)},
    },
    always=("redis_connections",),
    awaited=True,
)


def aioredlock_manager(t):
    manager = t.start("Aioredlock")
    t.stack.push_async_callback(manager.destroy)
    return manager


@scenario(AIOREDLOCK, "Aioredlock Aioredlock.lock", STATES, LONG_STATES)
async def aioredlock_acquire(t):
    async def attempt(body):
        await t.within(await t.call("Aioredlock.lock", manager), body)

    manager = aioredlock_manager(t)
    given = {**t.arguments("Aioredlock"), **t.arguments("Aioredlock.lock")}
    await t.contend(
        attempt,
        [given["resource"]],
        wait=[(given["retry_count"] - 1) * given[f"retry_delay_{end}"] for end in ("min", "max")],
        ttl=t.seconds(given["lock_timeout"] or given["internal_lock_timeout"]),
        lasts=t.seconds(given["lock_timeout"]),
        refusal=t.api.find("LockAcquiringError"),
    )


@scenario(AIOREDLOCK, "Aioredlock.extend Aioredlock.unlock Aioredlock.is_locked", STATES)
@scenario(AIOREDLOCK, "Aioredlock.get_lock Aioredlock.get_active_locks Aioredlock.destroy", STATES)
@scenario(AIOREDLOCK, "Lock.extend Lock.release Lock.is_locked", STATES)
async def aioredlock_use(t):
    manager, error = aioredlock_manager(t), t.api.find("LockAcquiringError")
    since, t.lock = time.monotonic(), await manager.lock(t.name, TTL_S)
    if not (held := t.state == "held"):
        await t.lock.release()
    ttl = t.seconds(t.arguments().get("lock_timeout") or TTL_S)
    found = await t.outcome(t.lock if t.member.startswith("Lock") else manager, error, RuntimeError)
    expected = {
        "extend": None if held else RuntimeError,
        "is_locked": held,
        "get_lock": True if held else error,
        "get_active_locks": [t.lock] * held,
    }
    expect(getattr(found, "valid", found), expected.get(t.method))
    await expect_key(t, t.name, held and t.method in expected and ttl, since)
