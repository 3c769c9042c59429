"""A client that waited, and ends right after its grant, leaves the servers' queue.

Otherwise its entry stays first, and the lock is idle after a release by another process.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest
from support.helpers import ask, eventually, occupy, run_script, vacate
from support.world import queue_entries

from redlock_fast._protocol.scripts import QUEUE

pytestmark = pytest.mark.extra

_PROGRAM = """
import asyncio, gc, inspect, multiprocessing, os, sys
import redis, redis.asyncio, redlock_fast, redlock_fast.asyncio
url, ending, module, make_client, acquire = sys.argv[1:]
exec(f"from redlock_fast{module} import *")
KEY, kept = "redlock:res", []

async def awaited(result):
    return await result if inspect.isawaitable(result) else result

async def request():
    client = kept[0] if kept else eval(make_client)
    assert await awaited(eval(acquire))
    if ending == "close":
        pool = getattr(client, "connection_pool", None)
        names = "disconnect", "destroy", "aclose", "close"
        await awaited(next(filter(None, (getattr(pool or client, n, None) for n in names)))())
        os._exit(0)
    if ending not in ("drop", "drop in the loop"):
        kept.append(client)

async def main():
    await request()
    if ending == "drop in the loop":
        gc.collect()
        os._exit(0)

def work():
    asyncio.run(main())
    if ending == "drop":
        gc.collect()
        os._exit(0)

gc.freeze()  # so that a collection is quick
if "worker" in ending:
    if "inherits" in ending:
        kept.append(eval(make_client))
    worker = multiprocessing.get_context("fork").Process(target=work)
    worker.start()
    worker.join()
    sys.exit(worker.exitcode)
work()
"""
_SYNC, _ASYNC = "redis.from_url(url)", "redis.asyncio.from_url(url)"
_NATIVE = "Redlock(url)", "client.acquire(KEY, 60_000, wait=20_000)"
CLIENTS = {
    "threads": ("", *_NATIVE),
    "asyncio": (".asyncio", *_NATIVE),
    "redis-py": (".compat.redis_lock", _SYNC, "Lock(client, KEY, 60).acquire()"),
    "redis-py asyncio": (".compat.redis_lock_asyncio", _ASYNC, "Lock(client, KEY, 60).acquire()"),
    "python-redis-lock": (".compat.python_redis_lock", _SYNC, "Lock(client, 'res', 60).acquire()"),
    "pottery": (".compat.pottery", _SYNC, "Redlock(key='res', masters=[client]).acquire()"),
    "pottery asyncio": (
        ".compat.pottery",
        _ASYNC,
        "AIORedlock(key='res', masters=[client]).acquire()",
    ),
    "redlock-py": (".compat.redlock_py", f"Redlock([{_SYNC}], 100)", "client.lock(KEY, 60_000)"),
    "glasslion": (".compat.redlock", _SYNC, "RedLock(KEY, [client], 100).acquire()"),
    "aioredlock": (".compat.aioredlock", "Aioredlock([url], 100)", "client.lock(KEY, 60)"),
}
ENDINGS = ["exit", "close", "drop", "drop in the loop", "worker", "worker that inherits it"]


def cases():
    for kind in CLIENTS:
        for ending in ENDINGS:
            marks = [pytest.mark.linux("fork")] * ("worker" in ending)
            if kind not in ("threads", "asyncio") and ending != "close":
                marks.append(pytest.mark.slow)
            yield pytest.param(kind, ending, marks=marks)


@pytest.mark.parametrize(("kind", "ending"), list(cases()))
def test_a_client_that_ends_right_after_its_grant_removes_its_queue_entry(
    make_local_masters, kind, ending
):
    (server,) = servers = make_local_masters(1)
    key = b"lock:res" if kind == "python-redis-lock" else b"redlock:res"

    def entries():
        return queue_entries(ask(server, "GET", key + QUEUE))

    occupy(servers, key)
    # The client exits too soon to handle NOSCRIPT, so it must not rely on cached scripts.
    ask(server, "SCRIPT", "FLUSH")
    with ThreadPoolExecutor() as pool:
        program = pool.submit(run_script, _PROGRAM, server.url, ending, *CLIENTS[kind])
        eventually(lambda: program.done() or entries(), 20)
        vacate(servers, key)
    assert (program.result().returncode, program.result().stderr) == (0, "")
    # An entry lasts 2 s and is refreshed every 0.6 s, so expiry alone would take at least 1.4 s.
    eventually(lambda: not entries(), 0.5)


_END_BESIDE_A_PAUSED_SERVER = """
import atexit, sys, time
atexit.register(lambda: print(time.monotonic() - began))  # runs after the library's hook
import redis
from redlock_fast.compat.redis_lock import Lock

client = redis.from_url(sys.argv[1])
client.set("res", "other", px=500)
assert Lock(client, "res", 60).acquire()
client.client_pause(1500)
began = time.monotonic()
if sys.argv[2] == "close":
    client.close()
"""


@pytest.mark.timing
@pytest.mark.parametrize("ending", ["exit", "close"])
def test_an_ending_client_does_not_wait_for_the_reply_to_its_queue_removal(
    make_local_masters, ending
):
    done = run_script(_END_BESIDE_A_PAUSED_SERVER, make_local_masters(1)[0].url, ending)
    assert float(done.stdout) < 0.8, done.stderr
