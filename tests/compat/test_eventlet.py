"""Under eventlet, the sync drop-ins go through the user's client, and the asyncio ones do not."""

from pathlib import Path

import pytest
from support.helpers import run_script

pytestmark = [pytest.mark.extra, pytest.mark.case("C112")]

START = f"""
import sys, time
sys.path.insert(0, {str(Path(__file__).parents[1])!r})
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


def test_the_asyncio_drop_ins_keep_the_fast_path(masters):
    done = run_script(START + ASYNCIO, str({"thread": False}), "False", *masters.urls)
    assert done.stdout.split() == ["True"] * 3, done.stderr
