"""Current clients share a wait queue with 0.2.0 clients, which do not limit its stored length."""

import math
import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis
from support.helpers import HOUR, eventually, occupy, vacate
from support.world import queue_entries

from redlock_fast._protocol.scripts import JOIN, MAX_ENTRIES, RELEASE

QUEUE = "job:redlock-queue"
SCRIPTS = Path(__file__).with_name("queue_0_2_0.lua").read_text()
OLD_NUMBER, OLD_JOIN, OLD_LEAVE = re.split(r"(?m)^-- [A-Z]+\n", SCRIPTS)[1:]


@contextmanager
def old_fair_lock(server):
    """Imitate `lock("job", fair=True)` of version 0.2.0, polling until it is first in the queue."""
    token = os.urandom(20).hex()
    entry = f"{server.eval(OLD_NUMBER, 1, QUEUE, ''):015}{token[:24]}1"
    while not server.eval(OLD_JOIN, 1, QUEUE, entry, 2000) or not server.set(
        "job", token, nx=True, px=HOUR
    ):
        time.sleep(0.002)
    try:
        yield
    finally:
        server.eval(OLD_LEAVE, 1, QUEUE, entry)
        server.eval(RELEASE.text, 1, "job", token)


def test_old_and_new_clients_exclude_each_other_and_are_served_in_order(
    make_local_masters, make_client
):
    masters = make_local_masters(1)
    inside, served = threading.Lock(), []

    def work(label, lock):
        with lock:
            assert inside.acquire(blocking=False), "two holders"
            time.sleep(0.02)  # lets another thread in, unless the lock stops it
            served.append(label)
            inside.release()

    occupy(masters, "job")
    with redis.Redis.from_url(masters[0].url) as server, ThreadPoolExecutor(6) as pool:
        calls = []
        for i in range(6):
            lock = (
                make_client(masters).lock("job", wait=math.inf) if i % 2 else old_fair_lock(server)
            )
            calls.append(pool.submit(work, i, lock))
            eventually(lambda: len(queue_entries(server.get(QUEUE))) == len(calls))
        vacate(masters, "job")
        for call in calls:
            call.result()
    assert served == list(range(6))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("first", "second"), [(OLD_JOIN, JOIN.text), (JOIN.text, OLD_JOIN)], ids="ab"
)
def test_a_waiter_beyond_the_stored_queue_length_keeps_its_position(
    make_local_masters, first, second
):
    (master,) = make_local_masters(1)
    joins = {}
    for i in range(2 * MAX_ENTRIES):
        entry = b"%015d%024d1" % (master.command("EVAL", OLD_NUMBER, 1, QUEUE, ""), -i % 1000)
        joins[entry] = second if i % 3 else first
        master.command("EVAL", joins[entry], 1, QUEUE, entry, HOUR)
    entries = list(joins)
    assert entries == sorted(entries)
    for i, entry in enumerate(entries):
        assert queue_entries(master.command("GET", QUEUE))[0] == entry
        # The current script stores only the first MAX_ENTRIES entries and the last. So imitate the
        # waiter ten places back, which resends its entry as its turn approaches.
        for near in entries[i + 10 : i + 11]:
            master.command("EVAL", joins[near], 1, QUEUE, near, HOUR)
        master.command("EVAL", OLD_LEAVE, 1, QUEUE, entry)
    assert master.keys() == []
