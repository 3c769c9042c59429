"""The `keep_gil` setting, with which a caller briefly keeps the GIL while it awaits a reply.

It matters beside a CPU-bound thread. bench/scenarios/busy.py measures the speed of both threads.
"""

import threading

import pytest
from support.helpers import HOUR, in_child, pair

from redlock_fast import Redlock


def test_the_gil_is_released_when_replies_are_late(masters, make_client):
    """The master is paused until a second, CPU-bound Python thread resumes it.

    That thread needs the GIL, so `acquire` succeeds only if it releases the GIL while it waits.
    """
    client = make_client([masters[0]], master_timeout=20_000)
    paused, over = threading.Event(), threading.Event()

    def compute():
        while not over.is_set():
            if paused.is_set() and client._driver.engine.active_rounds:
                masters.resume(0)
                return

    thread = threading.Thread(target=compute)
    thread.start()
    try:
        for _ in range(20):
            pair(client)
        masters.pause(0)
        paused.set()
        assert client.acquire("late", HOUR, wait=0)
    finally:
        over.set()
        thread.join()


@pytest.mark.parametrize("keep_gil", [True, False])
def test_the_keep_gil_setting_survives_a_fork(masters, make_client, keep_gil):
    client = make_client(masters, keep_gil=keep_gil)

    def check():
        pair(client)
        assert client._driver.io.keep_gil is keep_gil

    check()
    in_child(check)


def test_a_keep_gil_that_is_not_a_bool_raises_type_error():
    with pytest.raises(TypeError, match="keep_gil"):
        Redlock("redis://127.0.0.1", keep_gil="no")
