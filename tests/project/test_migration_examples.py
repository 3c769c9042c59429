"""The examples of docs/guides/migrating keep the limits that the original code had."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis
from redis.backoff import ConstantBackoff, NoBackoff
from redis.retry import Retry
from support.helpers import HOUR, SLACK_MS, Stopwatch, eventually, in_time, run_script

from redlock_fast import LockLost, compat
from redlock_fast.compat._shared.fast_path import fast
from redlock_fast.compat.redis_lock import Lock

pytestmark = pytest.mark.extra

DOCS = Path(__file__).resolve().parents[2] / "docs"
REFERENCE = DOCS / "reference/drop-ins.md"
PAGE = (DOCS / "guides/migrating/redis-py.md").read_text()
DROP_IN, NATIVE = re.findall(r"(?ms)(?<!-->\n)^```python\n(.*?)^```$", PAGE)


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


def test_each_import_line_of_the_guide_gives_a_drop_in():
    guide = (DOCS / "guides/migrating.md").read_text()
    rows = re.findall(r"`from \S+ import (\w+)` \| `(from redlock_fast.*)` \|", guide)
    assert len(rows) == 6
    code = [f"{line}; print({name}.__module__); del {name}" for name, line in rows]
    done = run_script("\n".join(code))
    assert done.stdout.split() == [line.split()[1] for _, line in rows], done.stderr


def test_a_caller_that_is_already_waiting_gives_up_in_an_outage(server, monkeypatch):
    monkeypatch.setattr(fast, "_open", set())  # the drop-in's internal clients, to close them
    monkeypatch.setattr(compat, "bypass_tracers", False)  # undoes the example's setting
    server.command("SET", "lock:report", "rival", "PX", HOUR)
    # The client's default retries would add random pauses.
    session = {"no_retry": Retry(NoBackoff(), 0)}
    code = DROP_IN.replace("6379", f"{server.port}, retry=no_retry")
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(exec, code, session)
        try:
            eventually(lambda: server.command("EXISTS", "lock:report:redlock-queue"))
            server.kill()
            assert isinstance(call.exception(in_time(5000)), redis.ConnectionError)
        finally:
            server.restart()
            session["client"].close()
            for client in fast._open:  # one may still retry the delete of a SET that the kill hit
                client.close()


def test_the_native_example_names_a_hung_holder_and_frees_its_lock(server, make_client):
    rival = make_client([server])

    def hang():
        assert rival.holder("lock:report").owner
        assert rival.acquire("lock:report", HOUR, wait=10_000 + SLACK_MS)

    with redis.Redis("127.0.0.1", server.port) as client:
        session = {"client": client, "hang": hang}
        try:
            with pytest.raises(LockLost):
                exec(NATIVE.replace("...", "hang()"), session)
        finally:
            session["locks"].close()


def test_the_equivalent_of_a_plain_extend_adds_to_the_time_left(server, make_client):
    call = re.search(r"`lock.extend\(5\)`.* \| `(.*)`", REFERENCE.read_text())[1]
    with Stopwatch() as watch:
        lock = make_client([server]).acquire("job", 10_000)
        assert eval(call, {"lock": lock})
        left_ms = server.command("PTTL", "job")
    drift_ms = 200  # `remaining` leaves out the allowance for clock drift
    assert 15_000 - drift_ms - watch.ms <= left_ms <= 15_000


def test_with_the_documented_retry_a_release_returns_only_once_its_key_is_gone(server, make_proxy):
    option = re.search("`retry=(.*?)`", REFERENCE.read_text())[1]
    retry = eval(option, {"Retry": Retry, "ConstantBackoff": ConstantBackoff})
    proxy = make_proxy(server)
    with redis.Redis.from_url(proxy.url, retry=retry) as client, ThreadPoolExecutor(1) as pool:
        lock = Lock(client, "job", timeout=3600, thread_local=False)
        assert lock.acquire()
        proxy.refusing = True
        proxy.reset()
        release = pool.submit(lock.release)
        time.sleep(3)
        assert not release.done()
        proxy.heal()
        release.result()
        assert not server.command("EXISTS", "job")
