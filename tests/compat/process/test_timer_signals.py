"""A timer's signal raises at a random point of a drop-in's acquire or release."""

import pytest
from support.helpers import run_script

# It runs in a process of its own, because the tests' time limit may use the timer too.
PROGRAM = """
import contextlib, importlib, logging, random, signal, statistics, sys, time
import redis

class Interrupt(BaseException):
    pass

def interrupt(*_):
    if is_armed:
        raise Interrupt

def cycle(lock):
    began = time.monotonic()
    lock.acquire()
    lock.release()
    return time.monotonic() - began

logging.disable()
Lock = importlib.import_module(f"redlock_fast.compat.{sys.argv[1]}").Lock
client = redis.Redis.from_url(sys.argv[2])
span = statistics.median(cycle(Lock(client, "warm")) for _ in range(50))
is_armed, interrupts, attempts = False, 0, 0
signal.signal(signal.SIGALRM, interrupt)
while interrupts < 2000:
    attempts += 1
    lock = Lock(client, f"job {attempts}")
    try:
        try:
            is_armed = True
            signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, 2 * span))
            cycle(lock)
        finally:
            is_armed = False
    except Interrupt:
        interrupts += 1
        with contextlib.suppress(Exception):  # the lock may not be held
            lock.release()
signal.setitimer(signal.ITIMER_REAL, 0)
"""


@pytest.mark.sampled
@pytest.mark.parametrize("drop_in", ["python_redis_lock", "redis_lock"])
def test_a_release_after_the_interrupt_leaves_no_key_without_a_ttl(masters, drop_in):
    done = run_script(PROGRAM, drop_in, masters[0].url)
    assert (done.returncode, done.stderr) == (0, "")
    prefix = "lock:" if drop_in == "python_redis_lock" else ""
    assert masters[0].command("KEYS", f"{prefix}job *") == []
