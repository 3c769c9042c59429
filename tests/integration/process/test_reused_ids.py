"""A new thread that inherits the ID of an ended one is not mistaken for it."""

import shutil
import subprocess
import sys
import threading

import pytest
from support.helpers import HOUR, eventually

from redlock_fast import NotAcquired

# A PID namespace lets the program choose the next ID, instead of using up millions of them.
PRIVATE = ["unshare", "--map-root-user", "--pid", "--fork", "--mount-proc", "--kill-child"]

REUSE = """
import faulthandler, os, pathlib, sys, threading, time
from redlock_fast import Redlock

def background():
    return set(map(int, os.listdir("/proc/self/task"))) - {threading.get_native_id()}

assert os.getpid() == 1
faulthandler.dump_traceback_later(20, exit=True)
watchdog, ended = background(), set()
locking, closing, forking = clients = [Redlock(sys.argv[1]) for _ in range(3)]
for client in clients:
    with client.lock("res", 3000):
        ended |= background() - watchdog
assert len(ended) == 6
while background() & ended:
    time.sleep(0.05)
for number in ended:
    thread = None
    while thread is None or thread.native_id != number:
        pathlib.Path("/proc/sys/kernel/ns_last_pid").write_text(str(number - 1))
        thread = threading.Thread(target=time.sleep, args=[60], daemon=True)
        thread.start()

with locking.lock("res"):
    pass
closing.close()
if not os.fork():
    os._exit(0)
"""


@pytest.mark.extra
@pytest.mark.linux("PID namespaces")
def test_locking_closing_and_exiting_work_after_the_background_threads_ids_are_reused(masters):
    probe = [*PRIVATE, "test", "-w", "/proc/sys/kernel/ns_last_pid"]
    if not shutil.which("unshare") or subprocess.run(probe, check=False).returncode:
        pytest.skip("needs unshare, and root or unprivileged user namespaces")
    command = [*PRIVATE, sys.executable, "-c", REUSE, masters[0].url]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=40)
    assert done.returncode == 0, done.stderr


def test_a_later_thread_is_not_taken_for_the_one_that_entered_a_block(client):
    block, idents, errors = client.lock("res", HOUR), [], []

    def in_thread(function):
        thread = threading.Thread(target=function)
        thread.start()
        thread.join()
        idents.append(thread.ident)

    def read():
        try:
            client.read_lock("res", wait=0).__enter__()
        except (NotAcquired, RuntimeError) as error:
            errors.append(type(error))

    in_thread(block.__enter__)
    eventually(lambda: in_thread(read) or idents[-1] == idents[0] or len(idents) > 20)
    block.__exit__(None, None, None)
    assert set(errors) == {NotAcquired}
