"""The programs of docs/guides/transfers.md meet each fault that the page names."""

import contextlib
import os
import re
import signal
import sys
import time

import pytest
from support.helpers import HOUR, eventually
from support.jobs import edit, successes_of, wait_for_log, write_tasks
from support.recipes import DOCS, PATIENCE_S, URL, recipe

from redlock_fast import LockEnded, LockLost, NotAcquired, Redlock, RedlockError

__all__ = ["recipe"]

PAGE = (DOCS / "guides/transfers.md").read_text()
SEATS = re.search(r"(?s)```python\n(.*?)^alice = ", PAGE, re.MULTILINE)[1]
RUN = re.search(r"(?s)^def run\(.*?(?=```)", PAGE, re.MULTILINE)[0]
SEAT, EXPORT = "lock:seat:12A", "lock:export:north"


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


class Shop:
    """The page's reservation, in which Alice has chosen a seat."""

    def __init__(self, server):
        self._names, self.alice = {}, {}
        exec(SEATS.replace(URL, server.url), self._names)
        self.client = self._names["client"]
        self._names["choose"]("12A", self.alice)

    def pay(self, charge):
        return self._names["pay"]("12A", self.alice, charge)

    def can_bob_choose(self):
        bob = {}
        self._names["choose"]("12A", bob)
        return bool(bob)

    def cancel(self):
        with self.client.adopted_lock(SEAT, self.alice["12A"], self._names["TTL"]):
            pass


@pytest.fixture
def shop(server):
    shop = Shop(server)
    with shop.client:
        yield shop


def test_a_reservation_keeps_others_out_until_it_expires(shop, server):
    assert not shop.can_bob_choose()
    assert 590_000 < server.command("PTTL", SEAT) <= 600_000
    server.command("PEXPIRE", SEAT, 0)
    assert shop.can_bob_choose()
    assert shop.pay(pytest.fail) == "the reservation has ended"


def test_a_declined_card_ends_the_reservation(shop):
    with pytest.raises(ZeroDivisionError):
        shop.pay(lambda: 1 / 0)
    assert shop.pay(pytest.fail) == "the reservation has ended"
    assert shop.can_bob_choose()


def test_a_payment_whose_lock_is_lost_raises_lock_lost(shop, server):
    with pytest.raises(LockLost):
        shop.pay(server.flush)


def test_an_empty_block_cancels_a_reservation(shop):
    shop.cancel()
    assert shop.can_bob_choose()


def test_during_a_payment_only_release_token_frees_the_seat(shop):
    def charge():
        with pytest.raises(NotAcquired):
            shop.cancel()
        assert not shop.can_bob_choose()
        assert shop.client.release_token(SEAT, shop.alice["12A"])
        assert shop.can_bob_choose()

    with pytest.raises(LockLost):
        shop.pay(charge)


@pytest.fixture
def client(server):
    with Redlock(server.url, owner=True) as client:
        yield client


@pytest.fixture
def run(client):
    """The page's function that keeps the lock for a retry."""
    names = {"client": client, "TTL": HOUR}
    names |= {"suppress": contextlib.suppress, "RedlockError": RedlockError}
    exec(RUN, names)
    return names["run"]


def test_run_keeps_its_lock_for_the_next_delivery_when_it_is_stopped(server, client, run):
    token = client.acquire(EXPORT, HOUR).detach()
    with pytest.raises(SystemExit):
        run(EXPORT, token, sys.exit)
    assert server.keys() == [EXPORT.encode()]
    run(EXPORT, token, lambda: None)
    assert server.keys() == []
    token = client.acquire(EXPORT, HOUR).detach()
    with pytest.raises(SystemExit):  # also if `detach` finds the lock lost
        run(EXPORT, token, lambda: sys.exit(client.release_token(EXPORT, token)))
    assert server.keys() == []


@pytest.mark.extra
@pytest.mark.timing
def test_run_releases_a_lock_whose_token_was_replaced_after_a_broken_connection(
    server, client, run
):
    def work():
        server.command("CLIENT", "PAUSE", 10_000, "WRITE")
        try:
            eventually(lambda: b"flags=b" in server.command("CLIENT", "LIST"), 10)  # a renewal
            time.sleep(0.5)  # the renewals of both locks are due together
            server.command("CLIENT", "KILL", "TYPE", "normal")
        finally:
            server.command("CLIENT", "UNPAUSE")
        time.sleep(2)
        raise ConnectionError

    token = client.acquire(EXPORT, HOUR).detach()
    with pytest.raises(ConnectionError):
        run(EXPORT, token, work)
    with pytest.raises(LockEnded):
        run(EXPORT, token, pytest.fail)
    assert client.acquire(EXPORT, HOUR, wait=0)


def write_export(recipe):
    write_tasks(recipe, "export_tasks.py", "desk.work(); desk.desk.rpush('done', job)")


def start_worker(recipe, processes=2):
    options = "-lINFO", f"-c{processes}", "--without-mingle"
    return recipe.run("celery", "-A", "export_tasks", "worker", *options)


def is_queued(recipe, job):
    code = f"import export_tasks; print(bool(export_tasks.queue_export('north', {job})))"
    program = recipe.run("python", "-c", code)
    assert program.wait() == 0
    return {"True\n": True, "False\n": False}[program.said()]


def exported(recipe):
    return [int(job) for job in recipe.desk.command("LRANGE", "done", 0, -1)]


# Queues the job as transfers.md does, with the ttl in `sys.argv`, but sends its message twice.
QUEUE_TWICE = """
import sys, export_tasks
export_tasks.TTL, send = int(sys.argv[1]), export_tasks.export.delay
export_tasks.export.delay = lambda *message: send(*message) and send(*message)
assert export_tasks.queue_export("north", 17)
"""


@pytest.mark.slow
@pytest.mark.parametrize("event", ["none", "backlog", "restart", "deploy", "kill"])
def test_a_transferred_celery_task_that_is_sent_twice_does_its_work_once(recipe, event):
    write_export(recipe)
    ttl = "1000" if event == "backlog" else "3600000"
    assert recipe.run("python", "-c", QUEUE_TWICE, ttl).wait() == 0
    if event == "backlog":
        eventually(lambda: not recipe.locks.keys(), PATIENCE_S)
    elif event == "restart":
        recipe.locks.restart()
        assert not recipe.locks.keys()
    worker = start_worker(recipe)
    pid = recipe.wait_until_work_begins()
    eventually(lambda: re.search("retry: .*NotAcquired", worker.said()), PATIENCE_S)
    assert not recipe.desk.command("EXISTS", "began")
    if event == "deploy":
        # Celery hangs if the signal comes while it reads the duplicate's result.
        assert recipe.run("celery", "-A", "export_tasks", "inspect", "ping").wait() == 0
        os.kill(worker.pid, signal.SIGQUIT)  # a cold shutdown, which interrupts the task
        worker.wait()
        assert not recipe.locks.command("EXISTS", "lock:export:north")
        worker = start_worker(recipe)
    elif event == "kill":
        os.kill(pid, signal.SIGKILL)
    if event in ("deploy", "kill"):
        assert recipe.wait_until_work_begins() != pid
    recipe.let_work_end()
    eventually(lambda: len(set(re.findall(r"(\S+) succeeded", worker.said()))) == 2, PATIENCE_S)
    if event == "deploy":  # a shutdown between a retry and its acknowledgement adds a delivery
        os.kill(worker.pid, signal.SIGTERM)
        worker.wait()
    else:
        assert len(successes_of(worker)) == 2
    assert recipe.desk.command("LRANGE", "done", 0, -1) == [b"17"]
    assert not recipe.desk.command("EXISTS", "began")
    assert not recipe.locks.keys()


@pytest.mark.slow
def test_no_second_export_is_queued_until_the_first_has_finished(recipe):
    write_export(recipe)
    assert is_queued(recipe, 17)
    assert not is_queued(recipe, 18)
    assert 0.9 * HOUR < recipe.locks.command("PTTL", EXPORT) <= HOUR  # if the queue loses the task
    worker = start_worker(recipe)
    recipe.wait_until_work_begins()
    assert not is_queued(recipe, 18)
    recipe.let_work_end()
    wait_for_log(worker, "succeeded")
    recipe.let_work_end()
    assert is_queued(recipe, 18)
    eventually(lambda: exported(recipe) == [17, 18], PATIENCE_S)


@pytest.mark.slow
def test_an_export_that_the_broker_refuses_leaves_no_lock(recipe):
    write_export(recipe)
    recipe.desk.kill()
    program = recipe.run("python", "-c", "import export_tasks as e; e.queue_export('north', 17)")
    assert program.wait() == 1
    assert "OperationalError" in program.said()
    assert not recipe.locks.keys()


@pytest.mark.slow
def test_in_an_outage_no_export_is_queued(recipe):
    write_export(recipe)
    recipe.locks.kill()
    program = recipe.run("python", "-c", "import export_tasks as e; e.queue_export('north', 17)")
    assert program.wait() == 1
    assert "NoQuorum" in program.said()
    assert not recipe.desk.keys()


@pytest.mark.slow
def test_a_process_that_is_stopped_before_delay_leaves_a_lock_without_a_task(recipe):
    write_export(recipe)
    stop = "import os, export_tasks as e; e.export.delay = lambda *_: os.kill(os.getpid(), 15)"
    program = recipe.run("python", "-c", f"{stop}; e.queue_export('north', 17)")
    assert program.wait() == -signal.SIGTERM
    assert not recipe.desk.keys()
    assert 0.9 * HOUR < recipe.locks.command("PTTL", EXPORT) <= HOUR


@pytest.mark.slow
def test_a_killed_worker_leaves_its_shop_locked_and_its_task_invisible(recipe):
    """test_task_queues.py tests the delivery after `visibility_timeout`."""
    write_export(recipe)
    assert is_queued(recipe, 17)
    killed = start_worker(recipe)
    recipe.wait_until_work_begins()
    os.killpg(killed.pid, signal.SIGKILL)
    wait_for_log(start_worker(recipe), r"ready\.")
    eventually(lambda: recipe.locks.keys() == [EXPORT.encode()], PATIENCE_S)
    for state in "active", "reserved", "scheduled":
        inspect = recipe.run("celery", "-A", "export_tasks", "inspect", "-t3", state)
        assert inspect.wait() == 0
        assert "- empty -" in inspect.said()
    assert recipe.desk.command("HLEN", "unacked") == 1
    assert not recipe.desk.command("EXISTS", "began")
    assert not is_queued(recipe, 18)
    assert 0.9 * HOUR < recipe.locks.command("PTTL", EXPORT) <= HOUR


@pytest.mark.slow
def test_after_lock_ended_an_export_renews_a_short_lock_without_a_second_lock(recipe):
    """docs/operations/stuck.md recognizes this worker by these signs."""

    def has_risen():
        seen.append(recipe.locks.command("PTTL", EXPORT))
        return seen[-1] > seen[-2]

    write_export(recipe)
    assert is_queued(recipe, 17)
    recipe.locks.flush()
    start_worker(recipe)
    recipe.wait_until_work_begins()
    seen = [HOUR]
    eventually(has_risen, PATIENCE_S)
    assert max(seen[1:]) <= 10_000
    assert recipe.locks.keys() == [EXPORT.encode()]
    recipe.let_work_end()


@pytest.mark.slow
def test_an_export_that_is_delivered_in_an_outage_runs_after_it(recipe):
    write_export(recipe)
    assert is_queued(recipe, 17)
    recipe.locks.pause()
    worker = start_worker(recipe)
    wait_for_log(worker, "retry: .*NoQuorum")
    recipe.locks.resume()
    recipe.let_work_end()
    wait_for_log(worker, "succeeded")
    assert exported(recipe) == [17]
    assert not recipe.locks.keys()


@pytest.mark.slow
@pytest.mark.parametrize(("outage_s", "is_lost"), [(4, False), (12, True)])
def test_an_export_frees_its_shop_after_an_outage_during_its_work(recipe, outage_s, is_lost):
    write_export(recipe)
    assert is_queued(recipe, 17)
    worker = start_worker(recipe)
    recipe.wait_until_work_begins()
    recipe.locks.pause()
    time.sleep(outage_s)
    recipe.locks.resume()
    recipe.let_work_end()
    wait_for_log(worker, "succeeded|raised unexpected")
    assert bool(re.search("retry: .*LockLost", worker.said())) == is_lost
    assert exported(recipe) == [17]
    assert not recipe.desk.command("EXISTS", "began")
    assert not recipe.locks.keys()


@pytest.mark.slow
def test_after_a_long_outage_a_duplicate_starts_beside_the_first_export(recipe):
    """This is the fault of which the page warns."""
    write_export(recipe)
    assert recipe.run("python", "-c", QUEUE_TWICE, str(HOUR)).wait() == 0
    start_worker(recipe)
    first = recipe.wait_until_work_begins()
    recipe.locks.pause()
    time.sleep(12)
    recipe.locks.resume()
    assert recipe.wait_until_work_begins() != first
    assert exported(recipe) == []
    recipe.let_work_end()
    recipe.let_work_end()


@pytest.mark.slow
def test_an_export_that_is_killed_before_its_record_is_repeated(recipe):
    write_tasks(recipe, "export_tasks.py", "desk.desk.rpush('done', job); desk.work()")
    assert is_queued(recipe, 17)
    worker = start_worker(recipe)
    os.kill(recipe.wait_until_work_begins(), signal.SIGKILL)
    recipe.wait_until_work_begins()
    recipe.let_work_end()
    wait_for_log(worker, "succeeded")
    assert exported(recipe) == [17, 17]
    assert not recipe.locks.keys()


@pytest.mark.slow
@pytest.mark.parametrize("event", ["error", "deploy"])
def test_with_run_the_shop_stays_locked_until_the_retry_has_finished(recipe, event):
    write_export(recipe)
    (call,) = re.findall(r"`(run\(name, token, .*?)`", PAGE)
    (retries,) = re.findall(r"`(autoretry_for=.*?)`", PAGE)
    block = "with client.adopted_lock(name, token, TTL):\n            export_once(job)"
    edit(recipe, "export_tasks.py", block, call)
    edit(recipe, "export_tasks.py", "autoretry_for=(NotAcquired, NoQuorum, LockLost)", retries)
    edit(recipe, "export_tasks.py", "def export_once(", f"{RUN}\ndef export_once(")
    assert is_queued(recipe, 17)
    token = recipe.locks.command("GET", EXPORT)
    worker = start_worker(recipe)
    recipe.wait_until_work_begins()
    if event == "error":
        recipe.let_work_end("badly")
        wait_for_log(worker, "retry: .*AssertionError")
    else:
        os.kill(worker.pid, signal.SIGQUIT)  # a cold shutdown, which interrupts the task
        worker.wait()
        worker = start_worker(recipe)
    assert not is_queued(recipe, 18)
    recipe.wait_until_work_begins()
    assert recipe.locks.command("GET", EXPORT).startswith(token)
    recipe.let_work_end()
    wait_for_log(worker, "succeeded")
    assert exported(recipe) == [17]
    eventually(lambda: not recipe.locks.keys(), PATIENCE_S)
