"""Finalizers that use a drop-in lock whose client is garbage too."""

import pytest
from support.helpers import run_script

# The collector calls back the weak references to garbage before it runs the finalizers. So each
# `__del__` makes a new native client, for a pool that is about to be freed.
SCRIPT = """
import copy, gc, sys, time
import redis
from redlock_fast.compat import pottery, redis_lock

url, kind = sys.argv[1:]
observer, answers = redis.from_url(url), []
original = redis.from_url(url)
with redis_lock.Lock(original, "first", 60):
    pass
before = len(observer.client_list())

class Job:
    def __init__(self, name):
        self.cycle = self
        if kind == "pottery":
            self.lock = pottery.Redlock(key=name, masters={redis.from_url(url)})
        elif kind == "copied pool":
            pool = copy.copy(original.connection_pool)
            pool.reset()
            self.lock = redis_lock.Lock(redis.Redis(connection_pool=pool), name, 60)
        else:
            self.lock = redis_lock.Lock(redis.from_url(url), name, 60)
        assert self.lock.acquire()

    def __del__(self):
        answers.append(bool(self.lock.locked()))
        self.lock.release()

class LateJob(Job):
    def __init__(self, job):  # it is younger than its pool, and so is finalized after that
        self.cycle, self.lock = self, job.lock
        job.__class__ = type("Done", (), {})

for i in range(10):
    Job(f"early {i}")
    LateJob(Job(f"late {i}"))
gc.collect()
gc.collect()
assert answers == [True] * 20 and not observer.keys()
end = time.monotonic() + 10
while (count := len(observer.client_list())) > before:
    assert time.monotonic() < end, f"{count} connections are left"
    time.sleep(0.01)
"""


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["redis-py", "pottery", "copied pool"])
def test_a_finalizer_that_queries_its_lock_leaves_no_connection(masters, kind):
    done = run_script(SCRIPT, masters[0].url, kind)
    assert (done.returncode, done.stderr) == (0, "")
