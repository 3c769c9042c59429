"""A background thread outlives a moment in which even its error report fails."""

import pytest
from support.helpers import run_script

# Without address space, a new thread cannot run any Python function. The lock's first renewal falls
# into that time.
PROGRAM = """
import logging, resource, sys, threading, time
import redis, redlock_fast

logging.disable()
client, told = redlock_fast.Redlock(sys.argv[1]), threading.Event()
lock = client.acquire("res", 3000)
client.start_renewal(lock, on_lost=lambda *_: told.set())
time.sleep(0.5)
limits = resource.getrlimit(resource.RLIMIT_AS)
resource.setrlimit(resource.RLIMIT_AS, (1, limits[1]))
time.sleep(1)
resource.setrlimit(resource.RLIMIT_AS, limits)
redis.Redis.from_url(sys.argv[1]).delete("res")
assert told.wait(10)
"""


@pytest.mark.extra
@pytest.mark.timing
@pytest.mark.linux("RLIMIT_AS")
def test_a_loss_is_reported_after_a_second_without_memory(masters):
    done = run_script(PROGRAM, masters[0].url)
    assert done.returncode == 0, done.stderr
