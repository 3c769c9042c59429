"""A forked child can read the token of its parent's lock, so that token is not handed over."""

import os
import threading

import pytest
from support.helpers import HOUR, eventually

from redlock_fast._locking.waiting.wait_queue import LOCAL_SHARE_NS
from redlock_fast._platform.clock import now_ns

pytestmark = pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")


def is_handed_over(client, master, while_held):
    """Return whether the next waiter got the holder's token; None if the turn had ended."""
    got = []
    waiter = threading.Thread(target=lambda: got.append(client.acquire("res", HOUR, wait=HOUR)))
    began_ns = now_ns()
    lock = client.acquire("res", HOUR)
    value = master.command("GET", "res")
    waiter.start()
    eventually(lambda: client.stats()["waiting"])
    while_held()
    lock.release()
    is_in_turn = now_ns() - began_ns < LOCAL_SHARE_NS
    waiter.join()
    is_same = master.command("GET", "res") == value
    assert got[0].release()
    return is_same if is_in_turn else None


@pytest.mark.timing
def test_only_a_lock_that_was_held_during_a_fork_is_not_handed_over(masters, make_client):
    client, children = make_client([masters[0]]), []

    def fork():
        children.append(os.fork() or os._exit(0))

    def result(while_held):
        results = (is_handed_over(client, masters[0], while_held) for _ in range(200))
        return next(each for each in results if each is not None)

    try:
        assert not result(fork)
        assert result(lambda: None)
    finally:
        for child in children:
            os.waitpid(child, 0)
