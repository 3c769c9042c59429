"""Threads that fork together do not deadlock, although mutexes are held during fork handlers.

They would if our handler released the GIL: another thread could take it, and wait for that mutex.
"""

import os
import signal
import subprocess
from pathlib import Path

import pytest
from support.helpers import run_script

pytestmark = [pytest.mark.extra, pytest.mark.linux("a shared library with a fork handler")]

THREADS, FORKS = 4, 6
SCRIPT = f"""
import ctypes, itertools, multiprocessing, os, signal, subprocess, sys, threading, time
import logging  # its fork hook takes a lock, so it must run after the slow one below

url, server, library, order, *kinds = sys.argv[1:]
# A slow hook of another library: a second call of `os.fork` overtakes the first.
numbers, has_forked = itertools.count(), threading.Event()
os.register_at_fork(
    before=lambda: next(numbers) or has_forked.wait(5), after_in_parent=has_forked.set
)
if order == "before":
    assert ctypes.CDLL(library).register_handler() == 0
from redlock_fast import Redlock
if order == "after":
    assert ctypes.CDLL(library).register_handler() == 0

def by_subprocess():
    subprocess.run(["echo"], user=os.getuid(), check=True)  # `user` rules out vfork

def by_multiprocessing():
    child = multiprocessing.get_context("fork").Process(target=os.write, args=[1, b"\\n"])
    child.start()
    child.join()

def by_os_fork():
    if (pid := os.fork()) == 0:
        os.write(1, b"\\n")
        os._exit(0)
    os.waitpid(pid, 0)

def work(fork):
    for _ in range({FORKS}):
        fork()

# A handler has a reason to wait only while a background thread is awake, so delay its renewal.
client = Redlock(url)
client.connect()
lock = client.acquire("held", 6000, renew=True)
os.kill(int(server), signal.SIGSTOP)
while not client.stats()["masters"][0]["in_flight"]:
    time.sleep(0.01)

forks = [globals()["by_" + kinds[i % len(kinds)]] for i in range({THREADS})]
threads = [threading.Thread(target=work, args=[fork]) for fork in forks]
for thread in threads:
    thread.start()
while any(thread.is_alive() for thread in threads):
    threading.Thread(target=int).start()  # since 3.13, this needs a mutex that `os.fork` holds
    time.sleep(0.005)
os.kill(int(server), signal.SIGCONT)
assert client.acquire("next", 60_000, wait=10_000).release()
"""


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    built = tmp_path_factory.mktemp("fork_mutex") / "fork_mutex.so"
    source = Path(__file__).parents[2] / "support" / "fork_mutex.c"
    compiler = os.environ.get("CC", "cc").split()
    subprocess.run([*compiler, "-shared", "-fPIC", "-pthread", "-o", built, source], check=True)
    return built


@pytest.mark.parametrize("order", ["after", "before"])
@pytest.mark.parametrize(
    "kinds", ["subprocess multiprocessing os_fork", "subprocess", "multiprocessing", "os_fork"]
)
def test_threads_fork_beside_a_handler_that_holds_a_mutex(masters, library, kinds, order):
    """`order` says when the other handler is registered. The later one runs first."""
    server = masters[0].url, str(masters[0].pid)
    try:
        done = run_script(SCRIPT, *server, str(library), order, *kinds.split(), limit_s=40)
    finally:
        os.kill(masters[0].pid, signal.SIGCONT)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    assert done.stdout == "\n" * THREADS * FORKS
