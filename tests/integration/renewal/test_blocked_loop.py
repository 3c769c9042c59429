"""A blocked event loop or gevent hub keeps its locks, with default settings.

The holder is a process of its own, since gevent's patching cannot be undone.
"""

import asyncio
import subprocess
import sys
import textwrap
import time
from contextlib import contextmanager

import pytest
from support.helpers import HOUR, eventually, needs_gevent, thread_count

from redlock_fast import asyncio as aio
from redlock_fast.testing import LocalCluster, LocalSentinel

pytestmark = pytest.mark.extra

TTL = 1500
# A failover, including the agreement of the Sentinels or nodes, must fit into half of this ttl.
FAILOVER_TTL = 8000

START = """
import faulthandler, logging, os, signal, socket, sys
faulthandler.dump_traceback_later(90, exit=True)
from redlock_fast import LockLost
url, ttl = sys.argv[1], int(sys.argv[2])
logging.getLogger("redlock_fast").setLevel(logging.ERROR)
real_resolve = socket.getaddrinfo
socket.getaddrinfo = lambda host, *rest: real_resolve("127.0.0.1", *rest)

def block():
    print("blocked", flush=True)
    sys.stdin.readline()
"""
PROGRAMS = {
    "asyncio": START
    + """
import asyncio
from redlock_fast.asyncio import Redlock

async def main():
    async with Redlock(url) as client, {block} as lock:
{body}

asyncio.run(main())
""",
    "gevent": "from gevent import monkey; monkey.patch_all()"
    + START
    + """
from gevent import get_hub
from redlock_fast import Redlock

# gevent does this only after its first fork. If that child has exited by then, `waitpid` hangs.
get_hub().loop.install_sigchld()

def main():
    with Redlock(url) as client, {block} as lock:
{body}

main()
""",
}


@pytest.fixture(params=["asyncio", pytest.param("gevent", marks=needs_gevent)])
def blocked(request):
    """A context manager, during which a process that holds the lock "job" is in `block()`."""

    @contextmanager
    def run(url, ttl=TTL, body="block()", block="client.lock('job', ttl)"):
        body = textwrap.indent(textwrap.dedent(body), 8 * " ")
        if request.param == "gevent":
            body = body.replace("await ", "").replace("aclose", "close")
        code = PROGRAMS[request.param].format(body=body, block=block)
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        command = [sys.executable, "-W", "error", "-c", code, url, str(ttl)]
        with subprocess.Popen(command, text=True, **pipes) as holder:
            try:
                assert holder.stdout.readline() == "blocked\n", holder.stderr.read()
                yield holder
                _, errors = holder.communicate("\n", timeout=30)
                assert (holder.returncode, errors) == (0, ""), errors
            finally:
                holder.kill()

    return run


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


@pytest.fixture
def front(server, make_tls_front):
    return make_tls_front(server)


def outlasts_its_expiry(server):
    """Assert that the key "job" is renewed, by waiting until its current ttl has passed."""
    left_s = server.command("PTTL", "job") / 1000
    assert left_s > 0
    end = time.monotonic() + left_s + 0.05
    eventually(lambda: not server.command("EXISTS", "job") or time.monotonic() > end, left_s + 5)
    assert server.command("EXISTS", "job")


def test_a_blocked_loop_keeps_its_lock_over_tls_and_across_a_reconnect(blocked, server, front):
    with blocked(front.url):
        outlasts_its_expiry(server)
        front.reset()
        server.command("SCRIPT", "FLUSH")
        outlasts_its_expiry(server)
    assert not server.command("EXISTS", "job")


@pytest.mark.slow
def test_a_blocked_loop_keeps_its_lock_across_a_tcp_reconnect(blocked, server, make_proxy):
    proxy = make_proxy(server)
    with blocked(proxy.url.replace("127.0.0.1", "redis.test")):
        proxy.reset()
        outlasts_its_expiry(server)


def test_a_blocked_loop_keeps_its_lock_during_and_after_a_slot_migration(blocked):
    with LocalCluster(2) as cluster, blocked(cluster.url):
        with cluster.migrating("job") as target:
            source = next(node for node in cluster.primaries if node is not target)
            # Wait for three ASK redirects, each of which changes the source's error statistics.
            # Three renewals take longer than the original ttl.
            for _ in range(3):
                asks = source.command("INFO", "errorstats")
                eventually(lambda: source.command("INFO", "errorstats") != asks)  # noqa: B023
        outlasts_its_expiry(target)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["forced", "crash", "pause"])
def test_a_blocked_loop_keeps_its_lock_across_a_sentinel_failover(blocked, how):
    with LocalSentinel() as servers, blocked(servers.url, FAILOVER_TTL):
        eventually(lambda: all(node.command("EXISTS", "job") for node in servers.nodes))
        outlasts_its_expiry(servers.failover(how))


@pytest.mark.slow
def test_a_blocked_loop_keeps_its_lock_across_a_cluster_failover(blocked):
    with LocalCluster(3, replicas=1) as cluster, blocked(cluster.url, FAILOVER_TTL):
        eventually(lambda: sum(len(node.keys()) for node in cluster.nodes) == 2)
        outlasts_its_expiry(cluster.failover("job", "crash"))


@needs_gevent
@pytest.mark.parametrize("blocked", ["gevent"], indirect=True)
def test_a_lookup_stuck_in_a_blocked_gevent_hub_is_repeated_and_the_lock_is_kept(
    blocked, server, make_proxy
):
    proxy = make_proxy(server)
    body = """
    import gevent
    resolve, started = socket.getaddrinfo, []
    def slow(*args):
        if not started:
            started.append(True)
            gevent.sleep(0.2)
        return resolve(*args)
    socket.getaddrinfo = slow
    block()
    while not started:
        gevent.sleep(0.001)
    block()
    """
    with blocked(proxy.url.replace("127.0.0.1", "redis.test"), body=body) as holder:
        proxy.reset()
        print(file=holder.stdin, flush=True)
        assert holder.stdout.readline() == "blocked\n", holder.stderr.read()
        outlasts_its_expiry(server)


@pytest.mark.slow
def test_a_blocked_loop_keeps_its_read_lock(blocked, server, front):
    with blocked(front.url, block="client.read_lock('job', ttl)"):
        outlasts_its_expiry(server)


@pytest.mark.slow
def test_a_blocked_loop_keeps_its_lock_after_a_fork(blocked, server, front):
    body = """
    import warnings  # Python warns of the thread that renews the lock
    warnings.filterwarnings("ignore", "This process .* is multi-threaded")
    if (pid := os.fork()) == 0:
        os._exit(lock.held)
    assert os.waitpid(pid, 0)[1] == 0
    block()
    """
    with blocked(front.url, body=body):
        outlasts_its_expiry(server)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["await client.aclose()", "interrupt()"])
def test_close_and_exit_do_not_hang_while_a_renewal_is_unanswered(blocked, server, front, end):
    body = f"""
    import ctypes
    def interrupt():
        signal.signal(signal.SIGTERM, lambda *_: ctypes.pythonapi.Py_Exit(0))
        signal.raise_signal(signal.SIGTERM)
    block()
    {end}
    """
    with blocked(front.url, 8000, body):
        front.down.holding = True
        eventually(lambda: server.command("PTTL", "job") < 6500)
        eventually(lambda: server.command("PTTL", "job") > 6500)


def test_an_extension_that_the_blocked_loop_cannot_finish_stops_no_renewal(run, server, front):
    async def main():
        async with aio.Redlock(front.url) as client, client.lock("job", 1000) as lock:
            extensions = asyncio.gather(lock.extend(1200), lock.extend(HOUR))
            await asyncio.sleep(0)
            for _ in range(2):
                outlasts_its_expiry(server)
            assert await extensions == [True, True]
            assert server.command("PTTL", "job") > lock.remaining() > 1200

    run(main())


def test_a_deleted_key_and_max_hold_end_locks_while_the_loop_is_blocked(run, server, front):
    async def main():
        async with aio.Redlock(front.url) as client:
            gone = await client.acquire("gone", 1000, renew=True)
            limited = await client.acquire("limited", 1000)
            client.start_renewal(limited, max_hold=1700)
            server.command("DEL", "gone")
            eventually(lambda: gone.lost)
            assert limited.held
            eventually(lambda: not limited.held)
            assert (gone.lost, limited.lost) == (True, True)
            eventually(lambda: not server.keys(), 1)

    run(main())


def test_a_renewal_that_waits_for_a_connection_does_not_undo_an_extension(run, server, front):
    async def main():
        async with aio.Redlock(front.url) as client:
            lock = await client.acquire("job", 3000, renew=True)
            front.silent_after = 0
            front.reset()
            eventually(lambda: client._driver.engine.active_rounds)
            extension = asyncio.ensure_future(lock.extend(HOUR))
            await asyncio.sleep(0)
            front.silent_after = None
            assert await extension
            assert await client.owned(lock)  # its reply shows that all earlier commands have run
            assert server.command("PTTL", "job") > lock.remaining() > 3000

    run(main())


def test_close_ends_the_maintenance_thread(run, front):
    async def main():
        before = thread_count()
        async with aio.Redlock(front.url) as client, client.lock("job", 1500):
            while not client.stats()["extended"]:
                await asyncio.sleep(0.01)
        assert thread_count() == before

    run(main())
