"""`run_adopted` of docs/guides/transfers.md admits one adopter of a token at a time."""

import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.helpers import HOUR, SLACK_MS, eventually

from redlock_fast import NotAcquired

pytestmark = pytest.mark.extra

PAGE = (Path(__file__).resolve().parents[2] / "docs/guides/transfers.md").read_text()
RECIPE = re.search(r"(?ms)^```python\n(.*?)^```$", PAGE)[1]
NAME = "lock:import:north"


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


def worker_of(client):
    """Return a function that delivers a task to this client. It returns None for a retry."""
    session = {"client": client}
    exec(RECIPE[RECIPE.index("def run_adopted") :], session)

    def deliver(token, job):
        try:
            return session["run_adopted"](NAME, token, HOUR, job)
        except NotAcquired:
            return None

    return deliver


@pytest.mark.parametrize("clients", [1, 4])
def test_simultaneous_deliveries_run_the_job_once(server, make_client, clients):
    def job():
        runs.append(1)
        time.sleep(0.01)

    sender, runs = make_client([server]), []
    workers = [worker_of(make_client([server])) for _ in range(clients)] * (4 // clients)
    with ThreadPoolExecutor(4) as pool:
        for turn in range(1, 21):
            token = sender.acquire(NAME, HOUR, wait=SLACK_MS).detach()
            calls = [pool.submit(deliver, token, job) for deliver in workers]
            assert [call.result() for call in calls].count(True) == 1
            assert len(runs) == turn


def test_a_retry_runs_the_job_of_a_killed_worker(server, make_client):
    client, runs = make_client([server]), []
    token = client.acquire(NAME, HOUR).detach()
    program = RECIPE.replace("redis://127.0.0.1:6379", server.url) + (
        "import signal\n"
        f"run_adopted({NAME!r}, {token!r}, {HOUR}, lambda: signal.raise_signal(signal.SIGKILL))"
    )
    killed = subprocess.run([sys.executable, "-c", program], check=False)
    assert killed.returncode == -signal.SIGKILL
    deliver = worker_of(client)
    assert deliver(token, pytest.fail) is None
    eventually(lambda: deliver(token, lambda: runs.append(1)), (10_000 + SLACK_MS) / 1000)
    assert runs == [1]
    assert deliver(token, pytest.fail) is False
