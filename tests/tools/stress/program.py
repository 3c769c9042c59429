"""The child process of one trial: `program.py SEED SECONDS URL...`. Prints what has returned."""

# ruff: noqa: E402
import _thread
import sys
import time

from trial import HANG_S, MAX_STRETCH, Trial

TRIAL = Trial.of(int(sys.argv[1]))
# gevent replaces these, and must do so before the other imports.
stall, start_thread, new_mutex = time.sleep, _thread.start_new_thread, _thread.allocate_lock
if TRIAL.style == "gevent":
    import gevent.monkey

    gevent.monkey.patch_all()

import _queue
import asyncio
import contextlib
import faulthandler
import gc
import json
import logging
import os
import random
import signal
import ssl
import threading
import warnings
from pathlib import Path

sys.path.insert(1, str(Path(__file__).parents[2]))

import judge
import redis.asyncio
from caller import MAX_DEPTH, Caller, World, finish
from members import AWAITED, BLOCKING

# The first TLS client imports this. Under gevent, real threads that import any module together can
# hang in its import lock, also without our package. See docs/reference/platforms.md.
import redlock_fast._config.tls

if TRIAL.style == "gevent":
    # The first call imports this, and a finalizer could find it half loaded. An accepted fault.
    import redlock_fast._platform.green  # noqa: F401

    # Otherwise gevent records each real thread that logs, and may fail to remove it at exit.
    logging.logThreads = False

RESTING = 12
STALLS = _queue.SimpleQueue()  # each item wakes a resting thread


def slow_down_handshakes():
    """Stall inside some steps, as a thread does that has to wait for the GIL or a CPU."""
    handshake = ssl.SSLObject.do_handshake

    def slow_handshake(self):
        if random.random() < 0.7:
            for _ in range(RESTING - STALLS.qsize()):
                STALLS.put(None)
            stall(random.random() * TRIAL.stall_s)
        return handshake(self)

    ssl.SSLObject.do_handshake = slow_handshake


def in_real_thread(function, *args):
    """Start a thread, also under gevent. Returns a mutex that is locked until it ends."""

    def run():
        try:
            function(*args)
        except BaseException as error:  # noqa: BLE001
            judge.check(error, "a caller")
        finally:
            running.release()

    running = new_mutex()
    running.acquire()
    start_thread(run, ())
    return running


def compute(world):
    while not world.over:
        sum(range(10_000))


def call(world, number, limit=contextlib.nullcontext, **options):
    caller = Caller(world, f"{TRIAL.seed} {number}", **options)
    while not world.over:
        with limit():
            finish(caller.step())
        if caller.looks or caller.random.random() < 0.1:
            time.sleep(0.001)  # a call that is refused at once does not let greenlets switch


def rest(world, number):
    """Make calls mostly during stalls. Busy callers all wait for the connection by then."""
    caller = Caller(world, f"{TRIAL.seed} rests {number}", drop_ins=TRIAL.style == "threads")
    while not world.over:
        with contextlib.suppress(_queue.Empty):
            STALLS.get(timeout=0.1)
        until = time.monotonic() + 0.002
        while time.monotonic() < until:
            finish(caller.step(MAX_DEPTH))


def run_threads(world):
    def interrupt(*_):
        world.interject()
        if not world.over:
            signal.setitimer(signal.ITIMER_REAL, random.uniform(0.001, 0.05))

    threads = [threading.Thread(target=call, args=(world, i)) for i in range(1, TRIAL.callers)]
    threads += [threading.Thread(target=rest, args=(world, i)) for i in range(RESTING)]
    for thread in threads:
        thread.start()
    if TRIAL.interrupts:
        signal.signal(signal.SIGALRM, interrupt)
        interrupt()
    call(world, 0, drop_ins=not TRIAL.interrupts)
    signal.setitimer(signal.ITIMER_REAL, 0)
    for thread in threads:
        thread.join()


def run_gevent(world):
    def limit():
        return gevent.Timeout(random.random() * 0.05 if TRIAL.interrupts else None, False)

    def rest_with_hub(number):
        gevent.get_hub()
        with_hub.append(number)
        rest(world, number)

    # gevent fails in a finalizer that interrupts a thread's first use of it. An accepted fault, so
    # the greenlets, which leave the garbage, start only when each thread has its hub.
    with_hub = []
    gevent.get_hub()  # the first hub imports modules, which real threads must not do together
    threads = [in_real_thread(rest_with_hub, i) for i in range(RESTING // 2)]
    while len(with_hub) < len(threads):
        time.sleep(0.001)
    greenlets = [gevent.spawn(call, world, i, limit) for i in range(TRIAL.callers)]
    gevent.joinall(greenlets, raise_error=True)
    while any(each.locked() for each in threads):
        time.sleep(0.01)


def run_asyncio(world):
    async def work(number):
        caller = Caller(world, f"{TRIAL.seed} {number}")
        while not world.over:
            # A task of its own, because the loss of a lock cancels the task of its block.
            task = asyncio.create_task(caller.step())
            if TRIAL.interrupts and random.random() < 0.3:
                asyncio.get_running_loop().call_later(random.random() * 0.01, task.cancel)
            await asyncio.wait([task])
            if random.random() < 0.002:
                stall(TRIAL.stall_s)  # the client's threads must renew while the loop is blocked

    async def main():
        await asyncio.gather(*map(work, range(TRIAL.callers)))

    thread = in_real_thread(lambda: call(world, -1, drop_ins=False, looks=True))
    asyncio.run(main())
    thread.acquire()


def main():
    seconds, urls = float(sys.argv[2]), sys.argv[3:]
    faulthandler.dump_traceback_later(MAX_STRETCH * seconds + HANG_S, exit=True)
    warnings.simplefilter("ignore")  # callers drop open clients, and use short ttls
    judge.Background().install()
    slow_down_handshakes()
    awaited = TRIAL.style == "asyncio"
    servers = [(redis.asyncio if awaited else redis).Redis.from_url(url) for url in urls]
    world = World(TRIAL, AWAITED if awaited else BLOCKING, urls, servers, os.urandom(4).hex())

    def end():
        """Stop the callers after `seconds`; on a busy machine, up to `MAX_STRETCH` times later."""
        enough = time.process_time() + seconds / 4
        for _ in range(MAX_STRETCH):
            stall(seconds)
            if time.process_time() > enough:
                break
        world.over = True

    random.Random("text")  # imports a module; under gevent, threads that do so together can hang
    gc.freeze()
    gc.set_threshold(100, 3, 3)
    sys.setswitchinterval(TRIAL.switch_s)
    in_real_thread(end)
    if TRIAL.computes:
        in_real_thread(compute, world)
    globals()[f"run_{TRIAL.style}"](world)
    print(json.dumps(dict(world.returned)))


main()
