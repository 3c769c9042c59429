"""Under eventlet, the sync drop-ins go through the user's client, and the asyncio ones do not."""

from pathlib import Path

import pytest
from support.helpers import needs_gevent, run_script

pytestmark = [pytest.mark.extra, pytest.mark.case("C112")]

START = f"""
import sys, time
sys.path.insert(0, {str(Path(__file__).parents[2])!r})
import eventlet
options, is_late, *urls = sys.argv[1:]
patch = lambda: eventlet.monkey_patch(**eval(options))
if is_late == "False":
    patch()
import redis
from support.dropins import SEVERAL, SINGLE, scene_of
from redlock_fast.compat import path_of
"""

# Green threads increment a counter non-atomically, so an overlap loses an increment.
SYNC = """
from redlock_fast.compat import redis_lock, redlock
kinds = [kind for kind in SINGLE + SEVERAL if kind.library is redis]
clients = [redis.Redis.from_url(url) for url in urls]
call = lambda function, *args, **keywords: function(*args, **keywords)
if is_late == "True":
    assert all(path_of(kind(call, clients).lock).fast for kind in kinds)
    patch()

def count(acquire_and_release):
    def job(_):
        acquire, release = acquire_and_release()
        while not acquire():
            eventlet.sleep(0.005)
        seen = int(clients[0].get("count") or 0)
        eventlet.sleep(0.005)
        clients[0].set("count", seen + 1)
        release()

    list(eventlet.GreenPool().imap(job, range(10)))
    return int(clients[0].getdel("count"))

for kind in kinds:
    subjects = iter([kind(call, clients) for _ in range(10)])
    print(count(lambda: ((each := next(subjects)).acquire, each.release)), end=" ")
    assert path_of(kind(call, clients).lock) == (False, "eventlet has patched the process")

if "thread" not in options:  # green threads can then share a lock object
    for lock in (
        redis_lock.Lock(clients[0], "res", 100, sleep=0.005),
        redlock.ReentrantRedLock("res", clients, retry_delay=5),
    ):
        assert count(lambda: (lock.acquire, lock.release)) == 10
"""

# `spawn_n` starts bare greenlets, which eventlet's `threading` does not tell apart.
SPAWN_N = """
from eventlet.event import Event
from redlock_fast.compat import pottery, python_redis_lock, redlock
client = redis.Redis.from_url(urls[0])

def in_green_thread(first, then=lambda: None):
    result, go, end = Event(), Event(), Event()
    def body():
        result.send(first())
        go.wait()
        try:
            then()
        except (pottery.ReleaseUnlockedLock, python_redis_lock.NotAcquired):
            pass
        end.send()
    eventlet.spawn_n(body)
    return result.wait(), lambda: (go.send(), end.wait())

lock = redlock.ReentrantRedLock("res", [client], retry_times=0)
print([in_green_thread(lambda: lock.acquire() and lock.acquire())[0] for _ in range(2)])

for shared in (
    redlock.RedLock("res", [client]),
    pottery.Redlock(key="res", masters={client}),
    python_redis_lock.Lock(client, "res", 100),
):
    client.flushall()
    _, let_the_loser_release = in_green_thread(shared.acquire, shared.release)
    client.flushall()
    in_green_thread(shared.acquire)
    let_the_loser_release()
    print(len(client.keys("*res")) - client.exists("lock-signal:res"))
"""

# The first green thread sleeps in its block, so the second one must wait for it.
WAITING = """
from redlock_fast.compat.redis_lock import Lock
client, events = redis.Redis.from_url(urls[0]), []

def job(_):
    with Lock(client, "res", 5):
        events.append("in")
        time.sleep(0.05)
        events.append("out")

list(eventlet.GreenPool().imap(job, range(2)))
print(*events)
"""

WITH_GEVENT = """
import gevent.monkey
gevent.monkey.patch_all()
import sys, eventlet, redis
eventlet.monkey_patch(time=True)
from redlock_fast.compat import path_of
from redlock_fast.compat.redis_lock import Lock
print(path_of(Lock(redis.Redis.from_url(sys.argv[1]), "res", 5)).fast)
"""

ASYNCIO = """
import types
for kind in SINGLE + SEVERAL:
    if kind.library is redis.asyncio:
        with scene_of(kind) as scene:
            subject = scene.subject(scene.client(types.SimpleNamespace(url=urls[0])))
            print(scene.call(path_of, subject.lock).fast, end=" ")
"""


@pytest.mark.parametrize("is_late", [False, True], ids=["patch first", "locks first"])
@pytest.mark.parametrize("options", [{}, {"thread": False}, {"socket": False}], ids=str)
def test_green_threads_exclude_each_other_with_each_sync_drop_in(masters, options, is_late):
    urls = masters.urls
    if is_late:
        # A patch after the import of redis-py breaks the originals too: redis-py 8.2 fails if it
        # covers `select`, and ThreadPoolExecutor, which asks several servers, deadlocks.
        options, urls = options | {"select": False}, urls[:1]
    done = run_script(START + SYNC, str(options), str(is_late), *urls)
    assert done.stdout.split() == ["10"] * 5, done.stderr
    assert done.returncode == 0, done.stderr
    assert all(
        master.command("EXISTS", "res", "lock:res", "redlock:res") == 0 for master in masters
    )


@pytest.mark.parametrize("options", [{}, {"thread": False}, {"time": True}], ids=str)
def test_green_threads_from_spawn_n_are_different_callers_of_a_shared_lock_object(masters, options):
    done = run_script(START + SPAWN_N, str(options), "False", masters[0].url)
    assert done.stdout.splitlines() == ["[True, False]", "1", "1", "1"], done.stderr


def test_a_waiter_lets_the_holder_run_if_only_time_is_patched(masters):
    done = run_script(START + WAITING, str({"time": True}), "False", masters[0].url)
    assert done.stdout.split() == ["in", "out", "in", "out"], done.stderr


@needs_gevent
def test_a_gevent_program_keeps_the_fast_path_if_eventlet_patches_only_time(masters):
    done = run_script(WITH_GEVENT, masters[0].url)
    assert done.stdout.split() == ["True"], done.stderr


def test_the_asyncio_drop_ins_keep_the_fast_path(masters):
    done = run_script(START + ASYNCIO, str({"thread": False}), "False", *masters.urls)
    assert done.stdout.split() == ["True"] * 3, done.stderr
