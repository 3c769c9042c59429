"""Argument values and scenarios for the sync and the asyncio `Redlock`."""

import math
import time
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

import values as v
from generate import Api, Made, scenario
from support.arguments import TYPES, values_for
from trial import FENCED, LONG_RIVAL_S, expect, result

import redlock_fast
from redlock_fast import ClosedError, LockLost, NotAcquired

TTL_S = 120  # the ttl of a lock that a scenario acquires only as setup
OPTIONS = values_for("ordinary")


def pair(t):
    return [t.name, f"{t.name}:2".encode()]


VALUES = OPTIONS | {
    "masters": (v.URLS, v.DICTS, *v.CLIENTS, v.VALKEY, *map(v.single, (v.URLS, v.DICTS, v.VALKEY))),
    "resource": v.NAMES,
    "resources": (
        Made("list", pair),
        Made("set", lambda t: set(pair(t))),
        Made("iterator", lambda t: iter(pair(t))),
    ),
    "lock": (v.LOCK,),
    "locks": (Made("list", lambda t: [t.lock]), Made("iterator", lambda t: iter([t.lock]))),
    "token": (Made("str", lambda t: t.token), Made("bytes", lambda t: t.token.encode())),
    "on_lost": (None, Made("function", lambda t: lambda lock, reason: t.losses.append(reason))),
    **{
        f"{member}.ttl": (None, *OPTIONS["ttl"])
        for member in ("Redlock.extend", "Redlock.extend_many", "Lock.extend", "LockGroup.extend")
    },
}
LONG_VALUES = {
    "free": {"ttl": v.LONG_TTLS, "max_hold": (65_000,), "Redlock.acquire.renew": (True,)},
    "held": {"wait": (*v.LONG_WAITS["held"], math.inf), "timeout": (*v.LONG_WAITS["held"], None)},
    "expiring": {"wait": v.LONG_WAITS["expiring"]},
}
THREADS = Api("threads", "redlock_fast", VALUES, LONG_VALUES, unit=0.001)
TASKS = replace(THREADS, name="asyncio", module="redlock_fast.asyncio", awaited=True)
FACADES = THREADS, TASKS
BLOCKS = """Redlock.lock Redlock.try_lock Redlock.lock_all Redlock.semaphore Redlock.read_lock
    Redlock.write_lock"""
STATES = "free", "held"
LONG_STATES = *STATES, "expiring"


async def connect(t):
    chosen = t.case.chosen
    if chosen.get("fence") or chosen.get("quarantine") or t.method == "enroll":
        t.servers = t.stage.fenced
        t.arguments("Redlock").update(FENCED)
    t.seconds(t.arguments("Redlock")["master_timeout"])
    t.seconds(t.arguments("Redlock")["connect_timeout"])
    t.losses = []
    t.stack.callback(expect, t.losses, [], "what on_lost was told")
    client = await t.enter(t.start("Redlock"))
    if chosen.get("wait") in range(1, 1000):
        await result(client.connect())  # or connecting could use up this short wait
    return client


async def contend(t, member, attempt):
    given, settings = t.arguments(member), t.arguments("Redlock")
    names = pair(t) if "resources" in given else [given["resource"]]
    keys = [v.encoded(settings.get("prefix", "")) + v.encoded(name) for name in names]
    if "limit" in given:
        keys = [b"%s:permit:%d" % (keys[0], i) for i in range(given["limit"])]
    if given["wait"] is None:
        wait = 0, settings["retries"] * t.seconds(settings["retry_delay"], limit=False)
    else:
        wait = [t.seconds(given["wait"])] * 2
    stays = t.seconds(given.get("min_hold") or 0)
    if 0 < stays <= wait[1]:
        given["min_hold"], stays = None, 0
    ttl = max(t.seconds(given["ttl"]), stays)
    if t.seconds(given.get("max_hold")) < ttl:
        given["max_hold"] = given["min_hold" if ttl == stays else "ttl"]
    lasts = given.get("renew") and t.seconds(given.get("max_hold"))
    refusal = () if "acquire" in member or "try" in member else NotAcquired
    count = 1 if "limit" in given else None
    await t.contend(
        attempt, keys, wait=wait, ttl=ttl, lasts=lasts, stays=stays, refusal=refusal, count=count
    )


@scenario(FACADES, "Redlock Redlock.acquire", STATES, LONG_STATES)
async def acquire(t):
    async def attempt(body):
        if lock := await t.call("Redlock.acquire", client):
            expect(lock.fence is not None, t.arguments("Redlock.acquire")["fence"], "fenced")
            await body()
            expect(await result(lock.release()), True)

    client = await connect(t)
    await contend(t, "Redlock.acquire", attempt)


@scenario(FACADES, "Redlock.acquire_many", STATES, LONG_STATES)
async def batch(t):
    async def attempt(body):
        if any(locks := await t.call(on=client)):
            await body()
            expect(await result(client.release_many(locks)), [True, True])

    client = await connect(t)
    await contend(t, t.member, attempt)


@scenario(FACADES, BLOCKS, STATES, LONG_STATES)
async def block(t):
    client = await connect(t)
    await contend(t, t.member, lambda body: t.within(t.start(on=client), body))


# `@client.lock(...)` handles its arguments like `with client.lock(...)`, which `block` tests with
# all values. So one value per parameter is enough for decorators.
FEW = {name: values[-1:] for name, values in VALUES.items()} | {
    "masters": (v.URLS,),
    "ttl": TYPES[:1],
}


@scenario([replace(api, values=FEW) for api in FACADES], BLOCKS, STATES)
async def decorator(t):
    async def attempt(body):
        given = t.arguments()
        if name := next((each for each in t.case.chosen if "resource" in each), None):
            value = given[name]
            given[name] = lambda order: value
        await t.decorated(t.start(on=client), body)

    client = await connect(t)
    await contend(t, t.member, attempt)


async def subject(t):
    """Acquire `t.lock`, and release it again if the state is "free".

    Returns the client or lock whose method the case tests.
    """
    client = await connect(t)
    owner = t.member.partition(".")[0]
    t.keys = pair(t) if owner == "LockGroup" else [t.case.chosen.get("resource", v.NAME).make(t)]
    if owner == "LockGroup":
        t.lock = await t.enter(client.lock_all(t.keys, TTL_S * 1000, renew=False))
    else:
        t.lock = await result(client.acquire(t.keys[0], TTL_S * 1000))
        t.token = t.lock.token
    t.held = t.state == "held"
    if not t.held:
        await result(t.lock.release())
    return client if owner == "Redlock" else t.lock


@scenario(FACADES, "Redlock.extend Redlock.extend_many Lock.extend LockGroup.extend", STATES)
async def extend(t):
    on, since = await subject(t), time.monotonic()
    ttl = t.seconds(t.arguments()["ttl"] or TTL_S * 1000)
    expect(await t.call(on=on), [t.held] if "many" in t.method else t.held)
    await result(t.expect_ttl(t.keys, ttl, since) if t.held else t.expect_free(t.keys))


@scenario(FACADES, "Redlock.release Redlock.release_many Redlock.release_token", STATES)
@scenario(FACADES, "Lock.release LockGroup.release", STATES)
async def release(t):
    expect(await t.call(on=await subject(t)), [t.held] if "many" in t.method else t.held)
    await t.expect_free(t.keys)


@scenario(FACADES, "Redlock.locked Redlock.holder Redlock.owned", STATES)
@scenario(FACADES, "Lock.remaining LockGroup.remaining", STATES)
async def ask(t):
    expect(bool(await t.call(on=await subject(t))), t.held)


@scenario(FACADES, "Lock.raise_if_lost LockGroup.raise_if_lost Redlock.stop_renewal", STATES)
@scenario(FACADES, "Redlock.connect Redlock.enroll Redlock.stats", STATES)
async def change_nothing(t):
    found = await t.call(on=await subject(t))
    expect(found is None, t.method != "stats", "the absence of a result")
    expect(bool(t.servers.ttls(t.keys)), t.held, "the presence of the key")


@scenario(FACADES, "Lock.detach LockGroup.detach", STATES)
async def detach(t):
    found = await t.outcome(await subject(t), ValueError, TypeError)
    expected = TypeError if "Group" in t.member else t.token if t.held else ValueError
    expect(found == expected, True, "the agreement with the documented result")


@scenario(FACADES, "Redlock.adopted_lock", STATES)
async def adopt(t):
    """A detached lock admits one adopter at a time, and a released one none."""

    async def body():
        entries.append(t.expect_ttl(t.keys, ttl, since))
        duplicate = client.adopted_lock(t.keys[0], t.token, TTL_S * 1000, wait=0)
        with suppress(NotAcquired):
            await t.within(duplicate, lambda: expect("two adopters", "one"))

    client, since, entries = await subject(t), time.monotonic(), []
    if t.held:
        t.token = await result(t.lock.detach())
    given = t.arguments()
    ttl = t.seconds(given["ttl"])
    if t.seconds(given["max_hold"]) < ttl:
        given["max_hold"] = given["ttl"]
    with suppress(() if t.held else redlock_fast.LockEnded):  # an older build lacks the name
        await t.within(t.start(on=client), body)
    expect(len(entries), int(t.held), "the number of adopters")
    await t.expect_free([*t.keys, v.encoded(t.keys[0]) + b":adopter"])


@scenario(FACADES, "Redlock.start_renewal", long=("free",))
async def renew(t):
    async def attempt(body):
        t.lock = await result(client.acquire(t.name, 10_000))
        await t.call(on=client)
        await t.within(t.lock, body)

    client = await connect(t)
    lasts = t.seconds(t.case.chosen.get("max_hold"))
    await t.contend(attempt, [t.name], wait=(0, 0), ttl=10, lasts=lasts)


@scenario(FACADES, "Lock.wait_lost LockGroup.wait_lost", STATES, long=("held",))
async def wait_lost(t):
    lock, since = await subject(t), time.monotonic()
    duration = t.seconds(t.arguments()["timeout"], limit=False) if t.held else 0
    life = timedelta(seconds=LONG_RIVAL_S["held"] if t.case.long else 1)
    if expires := duration > life.total_seconds():
        duration = t.seconds(life) * 0.99  # minus the allowance for clock drift
        await result(lock.extend(life))
    t.idle.set()
    expect(await t.call(on=lock), expires)
    t.expect_duration(since, duration, duration)
    with suppress(LockLost if expires else ()):
        await t.stack.aclose()


@scenario(FACADES, "Redlock.close Redlock.aclose", STATES)
async def close(t):
    client = await subject(t)
    await t.call(on=client)
    expect(bool(t.servers.ttls(t.keys)), t.held, "the presence of the key")
    with suppress(ClosedError):
        expect(await result(client.locked(t.name)), ClosedError)
