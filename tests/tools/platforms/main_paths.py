"""Exercise the library's main paths, with nothing but its own dependencies installed.

python main_paths.py URL URL URL
python main_paths.py                # on servers of its own (not on Windows)
python main_paths.py --fakeredis    # on servers that fakeredis emulates
"""

import asyncio
import contextlib
import faulthandler
import io
import logging
import os
import signal
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec

from redlock_fast import NoQuorum, Redlock
from redlock_fast import asyncio as aio
from redlock_fast.testing import LocalMasters

# Long timeouts, because emulators are slow.
PATIENT = {"master_timeout": 20_000, "connect_timeout": 20_000}
LONG_MS = 120_000
TTL_MS = 2000


def threads(urls):
    """Threads of two clients take separate locks, and contend for a shared one."""
    count = 0

    def work(i):
        nonlocal count
        client = (one, two)[i % 2]
        for _ in range(20):
            assert client.acquire(f"thread:{i}", LONG_MS, wait=LONG_MS).release()
            with client.lock("count", wait=LONG_MS):
                seen = count
                time.sleep(0.0001)
                count = seen + 1

    with (
        Redlock(urls, **PATIENT) as one,
        Redlock(urls, **PATIENT) as two,
        ThreadPoolExecutor(8) as pool,
    ):
        list(pool.map(work, range(8)))
    assert count == 8 * 20


def tasks(urls):
    """Like `threads`, with tasks on the default loop (Proactor on Windows) and a selector loop."""

    async def main():
        count = 0

        async def work(i):
            nonlocal count
            client = (one, two)[i % 2]
            for _ in range(5):
                lock = await client.acquire(f"task:{i}", LONG_MS, wait=LONG_MS)
                assert await lock.release()
                async with client.lock("count", wait=LONG_MS):
                    seen = count
                    await asyncio.sleep(0)
                    count = seen + 1

        async with aio.Redlock(urls, **PATIENT) as one, aio.Redlock(urls, **PATIENT) as two:
            await asyncio.gather(*map(work, range(50)))
        assert count == 50 * 5

    for factory in (None, asyncio.SelectorEventLoop):
        with asyncio.Runner(loop_factory=factory) as runner:
            runner.run(main())


def batches(urls):
    """Acquire and release a batch whose commands exceed the socket's buffer."""
    names = [f"{i:03000}" for i in range(2000)]
    with Redlock(urls, **PATIENT) as client:
        assert client.release_many(client.acquire_many(names, LONG_MS)) == [True] * len(names)


def renewal(urls):
    """Check renewal of a sync client's lock, and of an asyncio lock whose loop is blocked."""

    async def blocked():
        async with aio.Redlock(urls, **PATIENT) as other, other.lock("native", TTL_MS) as lock:
            time.sleep(1.5 * TTL_MS / 1000)
            assert await other.owned(lock)

    with Redlock(urls, **PATIENT) as client, client.lock("renewed", TTL_MS) as lock:
        asyncio.run(blocked())
        assert client.owned(lock)


def dead_server(urls):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        dead = f"redis://127.0.0.1:{listener.getsockname()[1]}"
    with Redlock([*urls[:2], dead], **PATIENT) as client:
        assert client.acquire("job", LONG_MS).release()
    outcomes = []
    with Redlock(dead, master_timeout=3000, connect_timeout=20_000, retries=0) as client:
        try:
            client.acquire("job", LONG_MS)
        except NoQuorum as error:
            outcomes = [report.outcome for report in error.reports]
    assert outcomes == ["refused"], outcomes


def drop_in(urls):
    import redis

    from redlock_fast.compat import redis_lock

    with redis.Redis.from_url(urls[0]) as server, redis_lock.Lock(server, "drop-in", timeout=60):
        assert server.exists("drop-in")


def commands(urls):
    from redlock_fast.__main__ import main as command_line

    os.environ["REDLOCK_MASTERS"] = " ".join(urls)
    with Redlock(urls, **PATIENT) as client, client.lock("shown"):
        for words in (["masters"], ["status", "shown"], ["doctor"]):
            # Run the command in this process, because an emulated interpreter cannot spawn itself.
            sys.argv[1:] = words
            with contextlib.redirect_stdout(io.StringIO()) as output:
                command_line()
            assert "127.0.0.1" in output.getvalue(), (words, output.getvalue())


def fork(urls):
    with Redlock(urls, **PATIENT) as client, client.lock("parent") as lock:
        if (pid := os.fork()) == 0:
            child = client.acquire("child", LONG_MS, renew=True)
            os._exit(0 if not lock.held and child.release() else 1)
        assert os.waitpid(pid, 0)[1] == 0
        assert client.owned(lock)


def fake_server():
    from fakeredis import TcpFakeServer

    server = TcpFakeServer(("127.0.0.1", 0))
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"redis://127.0.0.1:{server.server_address[1]}"


def main():
    if hasattr(os, "fork"):
        # Detect a hang with an alarm, because `dump_traceback_later` starts a thread. If a process
        # with threads forks, QEMU 7.2 aborts when the child starts a thread of its own.
        faulthandler.register(signal.SIGALRM, chain=True)
        signal.alarm(600)
    else:
        faulthandler.dump_traceback_later(600, exit=True)
    logging.disable(logging.WARNING)
    if "WINEPREFIX" in os.environ:  # redis-py sets these options, and Wine 8 refuses them
        del socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT
    checks = [threads, tasks, batches, renewal, dead_server]
    if find_spec("_ssl"):  # these checks use redis-py, which cannot be imported without `_ssl`
        checks += [drop_in, commands]
    if hasattr(os, "fork"):
        checks.insert(0, fork)  # fork before the other checks start threads
    with contextlib.ExitStack() as stack:
        urls = sys.argv[1:] or stack.enter_context(LocalMasters(3)).urls
        if urls == ["--fakeredis"]:
            urls = [fake_server() for _ in range(3)]
            checks.remove(commands)  # the CLI commands need INFO, which fakeredis lacks
        for check in checks:
            check(urls)
    print(f"CPython {sys.version.split()[0]}:", ", ".join(check.__name__ for check in checks))


if __name__ == "__main__":
    main()
