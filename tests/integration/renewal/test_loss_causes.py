"""`LockLost` says why a lock's validity is over, and the `reason` stays "expired"."""

import os
import signal
import subprocess
import sys
import time
from ctypes import PyDLL

import pytest
from support.helpers import eventually, ms

from redlock_fast import LockLost

pytestmark = [pytest.mark.timing, pytest.mark.extra]

OVER = "lock 'res' was lost: its validity is over; "


def cause_of(lock):
    eventually(lambda: lock.lost)
    with pytest.raises(LockLost, match=f"^{OVER}") as caught:
        lock.raise_if_lost()
    assert caught.value.reason == "expired"
    return str(caught.value).removeprefix(OVER)


@pytest.mark.parametrize("history", ["none", "extended"])
def test_a_lock_without_renewal(api, client, history):
    lock = client.acquire("res", ms(300))
    if history == "extended":
        assert lock.extend()
    assert cause_of(lock).startswith("it was not being renewed")


@pytest.mark.parametrize(
    ("options", "cause"),
    [({"renew": False}, "it was not being renewed"), ({"max_hold": ms(800)}, "it reached its max")],
)
def test_a_block_raises_and_logs_the_cause(api, client, caplog, options, cause):
    block = client.lock("res", ms(500), **options)
    with pytest.raises(LockLost, match=OVER + cause) as caught, block as lock:
        eventually(lambda: lock.lost)
    eventually(lambda: str(caught.value) in caplog.messages)


@pytest.mark.parametrize("outage", ["pause", "kill"])
def test_servers_that_do_not_reply(api, client, masters, outage):
    lock = client.acquire("res", ms(600), renew=True)
    for i in (0, 1):
        getattr(masters, outage)(i)
    assert cause_of(lock) == "no quorum of the masters confirmed its extension in time"
    for i in (0, 1):
        masters.resume(i) if outage == "pause" else masters.restart(i)


def test_a_c_call_that_outlasts_max_hold(api, client):
    with pytest.raises(LockLost, match="its max_hold"), client.lock("res", 1000, max_hold=1300):
        PyDLL(None).usleep(1_400_000)


PAUSED = """
import os, signal, sys, redlock_fast
with redlock_fast.Redlock(sys.argv[1]).lock("res", 1000, max_hold=1500):
    os.kill(os.getpid(), signal.SIGSTOP)
"""


def test_a_paused_process_blames_neither_the_servers_nor_max_hold(masters):
    command = [sys.executable, "-c", PAUSED, masters[0].url]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        os.waitpid(process.pid, os.WUNTRACED)
        time.sleep(1.6)
        process.send_signal(signal.SIGCONT)
        assert f"LockLost: {OVER}its renewal was late" in process.stderr.read()
