"""Values and scenarios for the rest of the public API: errors, records, metrics and test tools."""

import sys
import time
from datetime import timedelta
from pathlib import Path

import values as v
from generate import BOOLS, Api, Made, scenario
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.trace import TracerProvider
from trial import expect

from redlock_fast import Redlock, Report
from redlock_fast.compat.redis_lock import Lock
from redlock_fast.testing import find_server


def module(name, /, **values):
    return [Api(name or "records", f"redlock_fast.{name}".rstrip("."), values)]


REPORTS = (), Made("one", lambda t: (Report("a:1", "timeout", "no answer", 1.5),))
RECORDS = module(
    "",
    **dict.fromkeys(("message", "address", "outcome", "cause", "owner"), ("text",)),
    **dict.fromkeys(("ms", "remaining"), (1.5,)),
    since=(None,),
    finished=(None,),
    resource=(None, "job", b"job"),
    reason=("expired", "foreign"),
    reports=REPORTS,
    results=(None, [True, None]),
)
REDLOCK_PY = module("compat.redlock_py", validity=[900], resource=["job"], key=[b"a"], errors=[[]])
POTTERY = module("compat.pottery", key=["job"], masters=[()], redis_errors=[(), []], redis=[None])
COMPAT = module("compat", name=["aioredlock"], lock=[v.LOCK], fast=BOOLS, reason=["text"])


@scenario(RECORDS, "RedlockError ClosedError ConfigurationError LockLost NoQuorum NotAcquired")
@scenario(RECORDS, "LockEnded Report Holder")
@scenario(REDLOCK_PY, "Lock MultipleRedlockException")
@scenario(POTTERY, "PrimitiveError QuorumIsImpossible QuorumNotAchieved TooManyExtensions")
@scenario(POTTERY, "ExtendUnlockedLock PotteryError ReleaseUnlockedLock")
@scenario(COMPAT, "LockPath")
async def record(t):
    made = t.start()
    for name, value in t.arguments().items():
        found = str(made)[: len(value)] if name == "message" else getattr(made, name)
        expect(tuple(found) if name == "reports" else found, value, name)


@scenario(COMPAT, "install")
async def install(t):
    expect(t.start(), sys.modules.get("aioredlock"))


@scenario(COMPAT, "path_of")
async def path_of(t):
    t.lock = Lock(v.clients(t)[0], t.name)
    expect(t.start().fast, True)


@scenario(COMPAT, "stats")
async def stats(t):
    with Lock(v.clients(t)[0], t.name, 30):
        expect(t.start()["acquired"] > 0, True)


CLIENT = Made("client", lambda t: t.client)
CLIENTS = (Made("dict", lambda t: {"main": t.client}),)
OPENTELEMETRY = module(
    "contrib.opentelemetry",
    clients=CLIENTS,
    resources=BOOLS,
    tracer_provider=(None, Made("SDK", lambda t: TracerProvider(shutdown_on_exit=False))),
    meter_provider=(None, Made("SDK", lambda t: MeterProvider(shutdown_on_exit=False))),
)


@scenario(module("contrib.prometheus", clients=CLIENTS), "Collector Collector.collect")
async def prometheus(t):
    t.client = await t.enter(Redlock(t.servers.urls))
    expect(any(t.start("Collector.collect", t.start("Collector"))), True)


@scenario(OPENTELEMETRY, "instrument")
async def opentelemetry(t):
    t.client = await t.enter(Redlock(t.servers.urls))
    t.start()
    expect(t.client.acquire(t.name, 30_000).release(), True)


TESTING = module(
    "testing",
    client=(CLIENT,),
    masters=(v.URLS, v.single(v.URLS)),
    master_timeout=(5000, timedelta(seconds=90)),
    target=(CLIENT, v.LOCK),
    resource=(v.NAME, Made("bytes", lambda t: t.name.encode())),
    server=(
        None,
        Made("str", lambda t: find_server()),
        Made("Path", lambda t: Path(find_server())),
    ),
)


@scenario(TESTING, "redirect")
async def redirect(t):
    t.client, since = await t.enter(Redlock(t.stage.fenced.urls)), time.monotonic()
    t.tight = True  # allow a rerun: a busy machine can miss the 1 s default timeout of `redirect`
    with t.start(), t.client.lock(t.name):
        t.expect_ttl([t.name], 10, since)


@scenario(TESTING, "lose")
async def lose(t):
    t.client = await t.enter(Redlock(t.servers.urls))
    t.lock = t.client.acquire(t.name, 30_000)
    given = t.arguments()
    given["resource"] = None if given["target"] is t.lock else given["resource"] or t.name
    t.start()
    expect(t.lock.lost, True)
    await t.expect_free([t.name])


@scenario(TESTING, "find_server")
async def server(t):
    expect(Path(t.start()).is_file(), True)
