"""Real gunicorn and Celery workers under gevent serve requests; the main API refuses eventlet."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

import pytest
from support.helpers import eventually, run_script

pytestmark = [pytest.mark.slow, pytest.mark.case("C112")]

JOBS = 40
PATIENCE_S = 90

# Each job increments two counters non-atomically: one under `Redlock`, one under a drop-in's lock.
APPLICATION = """
import os, time, celery, redis
from redlock_fast import Redlock
from redlock_fast.compat.redis_lock import Lock

urls = os.environ["URLS"].split()
client = Redlock(urls, master_timeout=10_000)
with client.lock("migration", wait=60_000):
    pass
queue = celery.Celery("application", broker=urls[0])

def increment(server, key):
    seen = int(server.get(key) or 0)
    time.sleep(0.005)
    server.set(key, seen + 1)

@queue.task
def job():
    from gevent import monkey
    assert monkey.is_module_patched("threading")
    with redis.Redis.from_url(urls[0]) as server:
        with client.lock("native:lock", wait=60_000):
            increment(server, "native")
        with Lock(server, "drop-in:lock"):
            increment(server, "drop-in")

def web(environ, start_response):
    job.run()
    start_response("200 OK", [])
    return []
"""


@pytest.fixture
def start(masters, tmp_path):
    """A function that starts Python in the application's folder. The teardown kills the process."""
    (tmp_path / "application.py").write_text(APPLICATION)
    env = {**os.environ, "URLS": " ".join(masters.urls), "C_FORCE_ROOT": "1", "HOME": tmp_path}
    processes = []

    def start(*words, **options):
        command = [sys.executable, *words]
        processes.append(
            subprocess.Popen(command, cwd=tmp_path, env=env, start_new_session=True, **options)
        )
        return processes[-1]

    yield start
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def all_counted(masters):
    return masters[0].command("MGET", "native", "drop-in") == [b"%d" % JOBS] * 2


@pytest.mark.parametrize("preload", ["", "--preload"])
def test_gunicorn_gevent_workers_serve_all_contended_requests(masters, start, preload):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd, address = listener.fileno(), listener.getsockname()
        words = f"-m gunicorn -k gevent -w 2 -b fd://{fd} {preload} application:web"
        server = start(*words.split(), pass_fds=[fd])

    def get(_):
        with contextlib.closing(HTTPConnection(*address, timeout=PATIENCE_S)) as connection:
            connection.request("GET", "/")
            with connection.getresponse() as response:
                return response.status

    with ThreadPoolExecutor(20) as pool:
        assert set(pool.map(get, range(JOBS))) == {200}
    assert all_counted(masters)
    server.terminate()
    assert server.wait(PATIENCE_S) == 0


def test_a_celery_gevent_worker_completes_all_contended_jobs(masters, start):
    options = ("-P", "gevent", "-c", "20", "--without-mingle", "--without-gossip")
    worker = start("-m", "celery", "-A", "application.queue", "worker", *options)
    sender = start("-c", f"from application import job\nfor _ in range({JOBS}): job.delay()")
    assert sender.wait(PATIENCE_S) == 0
    eventually(lambda: all_counted(masters), PATIENCE_S)
    worker.terminate()
    assert worker.wait(PATIENCE_S) == 0


@pytest.mark.parametrize("order", [1, -1], ids=["patch first", "client first"])
def test_eventlet_monkey_patching_raises_configuration_error(masters, order):
    steps = [
        "import eventlet; eventlet.monkey_patch()",
        "import sys, redlock_fast; client = redlock_fast.Redlock(sys.argv[1:])",
    ]
    code = "\n".join([*steps[::order], "with client, client.lock('job'): eventlet.sleep(0.01)"])
    done = run_script(code, *masters.urls)
    assert "ConfigurationError: eventlet's monkey patching" in done.stderr.splitlines()[-1]
    assert masters[0].keys() == []
