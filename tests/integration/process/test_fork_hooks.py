"""What other code may do while a fork is in progress, or while the child resets its clients."""

import pytest
from support.helpers import run_script
from support.tls_paths import HAS_NATIVE_TLS

pytestmark = [pytest.mark.extra, pytest.mark.case("C168"), pytest.mark.linux("fork through ctypes")]

FORKS = pytest.mark.parametrize("fork", ["os.fork", "libc.fork"], ids=["Python", "C"])

PRELUDE = """
import ctypes, gc, itertools, multiprocessing.util, os, signal, sys
import threading, time, traceback, warnings
import redis
from redlock_fast import Redlock

libc = ctypes.PyDLL(None)  # its calls keep the GIL
server, url = redis.Redis.from_url(sys.argv[1]), sys.argv[2]

def in_child(fork, work):
    if (pid := fork()) == 0:
        try:
            signal.alarm(20)
            os._exit(work() or 0)
        except BaseException:
            traceback.print_exc()
        os._exit(1)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

def pair(client, name):
    assert client.acquire(name, 60_000, wait=10_000).release()

def await_threads():
    while len(os.listdir("/proc/self/task")) > 1:
        time.sleep(0.01)
"""


@pytest.fixture(params=["TCP", pytest.param("TLS", marks=pytest.mark.slow)])
def check(request, masters):
    """Return a function that runs a script, whose `url` is the first master's."""
    url = masters[0].url
    if request.param == "TLS":
        if not HAS_NATIVE_TLS:
            pytest.skip("this Python has no native TLS")
        url = request.getfixturevalue("make_tls_front")(masters[0]).url

    def run(script, first=""):
        done = run_script(first + PRELUDE + script, masters[0].url, url, limit_s=280)
        assert done.returncode == 0, done.stderr
        assert "Traceback" not in done.stderr

    return run


# After a fork by C code, the child's first call resets the inherited clients. This script forks one
# child for each point in that call at which other Python code can run: a traced line, or a garbage
# collection. That child calls `intrude` there.
AT_EACH_POINT = """
from redlock_fast._platform.forks import after_fork_in_child
after_fork_in_child(lambda: None)  # stands for a finalizer that a hook starts
clients = [Redlock(url, owner=True) for _ in range(2)]
locks = [client.acquire(f"parent {i}", 600_000) for i, client in enumerate(clients)]
inherited = {row["addr"] for row in server.client_list()}
NO_SUCH_POINT = 7

def use_clients():
    assert not any(lock.held or lock.release() for lock in locks)
    for client in clients:
        pair(client, "child")

def in_same_thread():
    use_clients()

def in_other_thread():
    thread = threading.Thread(target=use_clients)
    thread.start()
    thread.join()

def by_exception():
    sys.excepthook = sys.unraisablehook = lambda *_: None  # a hook can only print its exception
    raise KeyboardInterrupt

def first_call(point):
    points = itertools.count()

    def on_point(*_):
        if next(points) == point:
            intrude()
        return on_point

    try:
        gc.callbacks.append(on_point)
        gc.set_threshold(allocations)
        sys.settrace(on_point)
        clients[0].__enter__()
    except KeyboardInterrupt:
        pass
    sys.settrace(None)
    gc.callbacks.clear()
    gc.set_threshold(700)
    use_clients()
    assert gc.isenabled()
    return NO_SUCH_POINT if next(points) <= point else 0

await_threads()
gc.freeze()
with server.monitor() as monitor:
    for point in itertools.count():
        if status := in_child(libc.fork, lambda: first_call(point)):
            break
    server.echo("end")
    senders = set()
    while (seen := monitor.next_command())["command"] != "ECHO end":
        senders.add("{client_address}:{client_port}".format(**seen))
assert not senders & inherited, "a child has used a connection of its parent"
assert status == NO_SUCH_POINT and len(senders) > point > 0, (status, point)
assert all(lock.release() for lock in locks)
"""


@pytest.mark.parametrize("allocations", [0, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("intrude", ["in_other_thread", "in_same_thread", "by_exception"])
def test_an_interrupted_reset_neither_hangs_nor_uses_a_connection_of_the_parent(
    check, intrude, allocations
):
    """`allocations` is the garbage collector's threshold: 1 collects most often, and 0 never."""
    check(f"allocations, intrude = {allocations}, lambda: {intrude}()" + AT_EACH_POINT)


@pytest.mark.parametrize("acquired", ["before", "during"])
def test_a_lock_outlasts_a_call_that_keeps_the_gil_during_another_threads_fork(check, acquired):
    """The test's own fork hook runs after the library's, and stalls the fork until `may_fork`.

    It imitates any hook that releases the GIL, and so lets other threads run during a fork.
    """
    first = """
import os, threading
is_forking, may_fork = threading.Event(), threading.Event()
os.register_at_fork(before=lambda: is_forking.set() or may_fork.wait(5))
"""
    script = f"""
client, forker = Redlock(url), threading.Thread(target=in_child, args=[os.fork, int], daemon=True)
pair(client, "first")

def begin_fork():
    forker.start()
    is_forking.wait()

# With TLS, an acquire waits for the fork to end.
if is_early := {acquired == "during"} and url.startswith("redis:"):
    begin_fork()
with client.lock("res", 1000):
    if not is_early:
        begin_fork()
    libc.usleep(1_500_000)
    may_fork.set()
    forker.join()
    assert server.exists("res")
"""
    check(script, first)


def test_a_fork_by_c_code_waits_for_a_background_thread_that_is_starting(check):
    """`start_renewal` starts a thread, which is still waiting for the GIL when C code forks.

    The fork must let that thread run first, because a child that inherits its request for the GIL
    would hang.
    """
    check("""
import functools, operator
client = Redlock(url)
lock = client.acquire("res", 60_000)
await_threads()
# No bytecode runs between these calls, so the new thread does not get the GIL.
calls = [functools.partial(client.start_renewal, lock), functools.partial(libc.usleep, 50_000)]
calls += [libc.fork, functools.partial(signal.alarm, 10)]
assert in_child(lambda: list(map(operator.call, calls))[2], lambda: pair(client, "child")) == 0
assert lock.release()
""")


def test_a_hosts_fork_waits_for_a_background_thread_that_is_starting(check):
    """`start_renewal` starts a thread, which is still waiting for the GIL when the host forks.

    The fork must let that thread run first, because a child that inherits its request for the GIL
    would hang. Like uWSGI's, the forking thread has no Python frame.
    """
    check("""
import _thread, operator
from functools import partial
client, parent, done = Redlock(url), os.getpid(), threading.Event()
lock = client.acquire("res", 60_000)
await_threads()

def after_fork():
    if os.getpid() != parent:
        pair(client, "child")
        os._exit(0)
    signal.alarm(0)
    done.set()

# No bytecode runs between these calls, so the new thread does not get the GIL.
calls = [partial(time.sleep, 0.1), partial(client.start_renewal, lock)]
calls += [partial(libc.usleep, 50_000), libc.fork, partial(signal.alarm, 10), after_fork]
_thread.start_new_thread(list, (map(operator.call, calls),))
done.wait()
assert os.wait()[1] == 0
assert lock.release()
""")


def test_a_program_with_one_thread_forks_without_a_thread_of_ours(check):
    """The renewal threads must stop for a fork, or CPython would warn about them."""
    first = """
import os
threads = []
os.register_at_fork(before=lambda: threads.append(len(os.listdir("/proc/self/task"))))
"""
    script = """
client = Redlock(url)
client.connect()
await_threads()
with warnings.catch_warnings(record=True, action="always") as warned:
    for _ in range(20):
        with client.lock("res", 1000):
            assert in_child(os.fork, int) == 0
assert threads == [1] * 20 and not warned, (threads, warned)
"""
    check(script, first)


@FORKS
@pytest.mark.parametrize(
    "count", [pytest.param(30, marks=pytest.mark.extra), pytest.param(2000, marks=pytest.mark.slow)]
)
def test_forks_while_the_native_renewer_sends_harm_neither_side(check, fork, count):
    """The native renewer is the thread that renews locks without the GIL.

    Each child also frees the inherited client, whose state that thread was using in the parent.
    """
    check(f"""
client, locks = Redlock(url), []
threading.Thread(target=threading.Event().wait, daemon=True).start()
client._driver.maintenance.halt()  # so that the native renewer sends every renewal
for i in range(400):
    locks.append(client.acquire(f"res {{i}}", 3000, renew=True))
    time.sleep(0.0025)  # spreads the renewals over their period of 1 s
time.sleep(0.5)

def child():
    global client
    assert not any(locks)
    locks.clear()
    client = None

def renewals():
    return server.info("commandstats").get("cmdstat_pexpire", {{"calls": 0}})["calls"]

before = renewals()
for i in range({count}):
    assert in_child({fork}, child) == 0
    client.locked("res")  # reads the replies
assert renewals() > before
assert server.dbsize() == len(locks) and all(client.release_many(locks))
assert in_child({fork}, lambda: pair(client, "child")) == 0
""")


def test_a_signal_handler_that_raises_at_the_end_of_a_fork_does_not_end_the_renewals(check):
    """A hook that is written in C sends the signal just before ours runs."""
    first = """
import ctypes, functools, os, signal
import logging  # its own hook is Python code, which must not get the signal
def time_limit(*_):
    raise TimeoutError
signal.signal(signal.SIGUSR1, time_limit)
send = functools.partial(getattr(ctypes.PyDLL(None), "raise"), signal.SIGUSR1)
os.register_at_fork(after_in_parent=send)
"""
    script = """
client = Redlock(url)
lock = client.acquire("job", 2000, renew=True)
try:
    if os.fork() == 0:
        os._exit(0)
    time.sleep(10)
except TimeoutError:
    os.wait()
else:
    sys.exit("the program did not get its exception")
time.sleep(2.5)
assert server.exists("job") and lock.release()
"""
    check(script, first)
