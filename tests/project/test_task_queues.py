"""The programs of docs/guides/task-queues.md meet each fault that the page names."""

import os
import re
import signal
import subprocess
import sys
import time

import pytest
import redis
from support.helpers import closed_port, eventually, is_renewed
from support.jobs import edit, send_task, successes_of, wait_for_log, write_tasks
from support.recipes import FILES, PAGES, PATIENCE_S, URL, Recipe, recipe

__all__ = ["recipe"]

pytestmark = pytest.mark.slow

NORTH = "import_orders.delay('north')"


@pytest.mark.case("C183")
def test_the_celery_recipe_skips_duplicate_tasks(recipe: Recipe) -> None:
    recipe.write("tasks.py", "desk.work()")
    worker = recipe.start("celery", "--concurrency=2", "--without-mingle")

    def send(calls: str) -> None:
        code = f"from tasks import *; {calls}"
        subprocess.run([sys.executable, "-c", code], env=recipe.env, check=True)

    def results() -> list[str]:
        return re.findall(r"succeeded in \S+ '?(\w+)", worker.said())

    send("import_orders.delay('north'); import_orders.delay('north')")
    recipe.wait_until_work_begins()
    eventually(lambda: results() == ["None"], PATIENCE_S)
    recipe.let_work_end()
    eventually(lambda: results() == ["None", "done"], PATIENCE_S)

    send("send_newsletter.delay()")
    recipe.wait_until_work_begins()
    recipe.let_work_end("badly")
    eventually(lambda: "AssertionError" in worker.said(), PATIENCE_S)

    # Imitate three machines that schedule the same task. Two send it at once. The third has a slow
    # clock, and sends it after the task has finished. It must run only once.
    send("send_newsletter.delay(); send_newsletter.delay()")
    recipe.wait_until_work_begins()
    eventually(lambda: results()[2:] == ["None"], PATIENCE_S)
    recipe.let_work_end()
    eventually(lambda: results()[2:] == ["None", "done"], PATIENCE_S)
    send("send_newsletter.delay()")
    eventually(lambda: results()[2:] == ["None", "done", "None"], PATIENCE_S)
    # The lock expires in time for tomorrow's run.
    assert 0 < recipe.locks.command("PTTL", "lock:newsletter") <= 12 * 3600_000


def test_a_celery_task_finishes_and_releases_its_lock_after_sigterm(recipe):
    recipe.write("tasks.py", "desk.work()")
    worker = recipe.start("celery", "--concurrency=1", "--without-mingle")
    assert (
        recipe.run("python", "-c", "import tasks; tasks.import_orders.delay('north')").wait() == 0
    )
    recipe.wait_until_work_begins()
    os.kill(worker.pid, signal.SIGTERM)
    eventually(is_renewed(recipe.locks, "lock:import:north", 10_000), PATIENCE_S)
    recipe.let_work_end()
    assert worker.wait() == 0
    assert re.search("succeeded in .*done", worker.said())
    assert not recipe.locks.command("EXISTS", "lock:import:north")


def start_worker(recipe, module="tasks", processes=2):
    return recipe.start(f"celery -A {module}", f"--concurrency={processes}", "--without-mingle")


def test_a_celery_task_has_no_lock_if_its_decorators_are_swapped(recipe):
    write_tasks(recipe, "tasks.py")
    lock = '@client.try_lock(lambda shop: f"lock:import:{shop}")\n'
    edit(recipe, "tasks.py", f"@app.task\n{lock}", f"{lock}@app.task\n")
    start_worker(recipe)
    send_task(recipe, "tasks", "app.send_task('tasks.import_orders', ['north'])")
    recipe.wait_until_work_begins()
    assert not recipe.locks.keys()
    recipe.let_work_end()


def test_a_celery_task_fails_after_a_loss_and_in_an_outage(recipe):
    write_tasks(recipe, "tasks.py", "desk.work(); desk.desk.rpush('ended', 1)")
    worker = start_worker(recipe)
    send_task(recipe, "tasks", NORTH)
    recipe.wait_until_work_begins()
    recipe.locks.flush()
    send_task(recipe, "tasks", NORTH)
    recipe.wait_until_work_begins()  # beside the first
    recipe.let_work_end()
    recipe.let_work_end()
    wait_for_log(worker, "raised unexpected: LockLost")
    eventually(lambda: successes_of(worker) == ["done"], PATIENCE_S)
    assert recipe.desk.command("LLEN", "ended") == 2

    recipe.locks.kill()
    send_task(recipe, "tasks", NORTH)
    wait_for_log(worker, "raised unexpected: NoQuorum")
    assert not recipe.desk.command("EXISTS", "began")


@pytest.mark.parametrize("module", ["tasks", "late_tasks"])
def test_a_celery_task_with_the_pages_retries_runs_after_an_outage(recipe, module):
    write_tasks(recipe, f"{module}.py")
    if module == "tasks":
        (retrying,) = re.findall(r"`(@app\.task\(autoretry_for=\(NoQuorum,\).*?)`", PAGES)
        edit(recipe, "tasks.py", "@app.task\n", f"from redlock_fast import NoQuorum\n{retrying}\n")
    recipe.locks.kill()
    worker = start_worker(recipe, module)
    send_task(recipe, module, NORTH)
    wait_for_log(worker, "retry: .*NoQuorum")
    recipe.locks.restart()
    recipe.let_work_end()
    eventually(lambda: successes_of(worker) == ["done"], PATIENCE_S)
    assert recipe.desk.command("LLEN", "began") == 1


def test_a_killed_celery_task_is_lost_and_its_lock_expires_within_10_s(recipe):
    write_tasks(recipe, "tasks.py")
    worker = start_worker(recipe)
    send_task(recipe, "tasks", NORTH)
    os.kill(recipe.wait_until_work_begins(), signal.SIGKILL)
    assert 0 < recipe.locks.command("PTTL", "lock:import:north") <= 10_000
    wait_for_log(worker, "WorkerLostError")
    eventually(lambda: not recipe.locks.keys(), PATIENCE_S)
    assert not recipe.desk.command("EXISTS", "began", "celery", "unacked")


def test_a_duplicate_that_is_queued_for_longer_than_min_hold_runs_too(recipe):
    write_tasks(recipe, "tasks.py")
    edit(recipe, "tasks.py", "hours=12", "seconds=6")
    worker = start_worker(recipe, processes=1)
    for _ in range(2):
        send_task(recipe, "tasks", "send_newsletter.delay()")
    recipe.wait_until_work_begins()
    time.sleep(6)
    recipe.let_work_end()
    recipe.let_work_end()
    eventually(lambda: successes_of(worker) == ["done", "done"], PATIENCE_S)


def start_late_worker(recipe):
    recipe.write("late_tasks.py", "desk.work()")
    return recipe.start("celery -A late_tasks", "--concurrency=2", "--without-mingle")


def test_with_late_acknowledgements_a_killed_celery_task_runs_again_when_its_lock_expires(recipe):
    worker = start_late_worker(recipe)
    send_task(recipe, "late_tasks", "import_orders.delay('north')")
    killed = recipe.wait_until_work_begins()
    old_token = recipe.locks.command("GET", "lock:import:north")
    os.kill(killed, signal.SIGKILL)
    # Celery can take seconds to notice the kill, so count the old lock's ttl from the first retry.
    assert recipe.locks.command("PERSIST", "lock:import:north")
    eventually(lambda: re.search("retry: .*NotAcquired", worker.said()), PATIENCE_S)
    assert recipe.locks.command("PEXPIRE", "lock:import:north", 10_000)

    assert recipe.wait_until_work_begins() != killed
    assert recipe.locks.command("GET", "lock:import:north") not in (None, old_token)
    assert successes_of(worker) == []
    recipe.let_work_end()
    eventually(lambda: successes_of(worker) == ["done"], PATIENCE_S)
    assert not recipe.locks.command("EXISTS", "lock:import:north")


def test_with_late_acknowledgements_a_duplicate_celery_task_runs_after_the_first(recipe):
    worker = start_late_worker(recipe)
    send_task(recipe, "late_tasks", "import_orders.delay('north')")
    recipe.wait_until_work_begins()
    send_task(recipe, "late_tasks", "import_orders.delay('north')")
    eventually(lambda: re.search("retry: .*NotAcquired", worker.said()), PATIENCE_S)
    assert not recipe.desk.command("EXISTS", "began")
    recipe.let_work_end()
    recipe.wait_until_work_begins()
    recipe.let_work_end()
    eventually(lambda: successes_of(worker) == ["done", "done"], PATIENCE_S)


@pytest.mark.parametrize(
    ("call", "result"),
    [("import_orders.delay('north')", "None"), ("send_newsletter.delay()", "None")],
    ids=["try_lock", "min_hold"],
)
def test_with_late_acknowledgements_a_killed_celery_task_that_skips_duplicates_skips_itself(
    recipe, call, result
):
    """This is the fault of which the page warns."""
    recipe.write("tasks.py", "desk.work()")
    path = recipe.folder / "tasks.py"
    late = "app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)\n"
    # With a ttl of an hour, the test does not depend on how soon Celery notices the kill.
    path.write_text(path.read_text().replace('{shop}")', '{shop}", ttl=3_600_000)') + late)
    worker = recipe.start("celery -A tasks", "--concurrency=1", "--without-mingle")
    send_task(recipe, "tasks", call)
    os.kill(recipe.wait_until_work_begins(), signal.SIGKILL)
    eventually(lambda: successes_of(worker) == [result], PATIENCE_S)
    assert not recipe.desk.command("EXISTS", "began")


def test_with_late_acknowledgements_a_duplicate_fails_after_its_twelve_retries(recipe):
    write_tasks(recipe, "late_tasks.py")
    edit(recipe, "late_tasks.py", "default_retry_delay=5", "default_retry_delay=0.1")
    worker = start_worker(recipe, "late_tasks")
    send_task(recipe, "late_tasks", NORTH)
    recipe.wait_until_work_begins()
    send_task(recipe, "late_tasks", NORTH)
    wait_for_log(worker, "raised unexpected: NotAcquired")
    assert len(re.findall("retry: .*NotAcquired", worker.said())) == 12
    recipe.let_work_end()
    eventually(lambda: successes_of(worker) == ["done"], PATIENCE_S)


def test_the_task_of_a_killed_worker_returns_only_after_the_visibility_timeout(recipe):
    write_tasks(recipe, "late_tasks.py")
    killed = start_worker(recipe, "late_tasks")
    send_task(recipe, "late_tasks", NORTH)
    recipe.wait_until_work_begins()
    os.killpg(killed.pid, signal.SIGKILL)

    restarted = start_worker(recipe, "late_tasks")
    eventually(lambda: not recipe.locks.keys(), PATIENCE_S)
    send_task(recipe, "late_tasks", "import_orders.delay('south')")
    recipe.let_work_end()
    eventually(lambda: successes_of(restarted) == ["done"], PATIENCE_S)
    restarted.end()
    recipe.wait_until_work_begins()
    assert not recipe.desk.command("EXISTS", "began")
    assert recipe.desk.command("HLEN", "unacked") == 1

    option = "broker_transport_options={'visibility_timeout': 8}"
    edit(recipe, "late_tasks.py", "app.conf.update(", f"app.conf.update({option}, ")
    worker = start_worker(recipe, "late_tasks")
    recipe.let_work_end()
    eventually(lambda: successes_of(worker) == ["done"], 120 + PATIENCE_S)


FAILING_TASKS = """
import os
from celery import Celery
from locks import client
from redlock_fast import Redlock
from redlock_fast.testing import lose

app = Celery("tasks", broker=os.environ["DESK"], backend=os.environ["DESK"])

@app.task
def fail(kind):
    if kind == "NoQuorum":
        with Redlock(os.environ["DOWN"], retries=0) as down:
            down.acquire("job", 10_000)
    with client.lock("job") as lock:
        if kind == "LockLost":
            return lose(lock)
        with client.lock("job", wait=0):
            pass
"""


def test_lock_exceptions_keep_their_type_and_message_through_a_celery_result(recipe):
    caller = """if True:
        import redlock_fast, tasks
        for kind in "NotAcquired", "NoQuorum", "LockLost":
            error = tasks.fail.delay(kind).get(60, propagate=False)
            assert type(error) is getattr(redlock_fast, kind), repr(error)
            print(error, getattr(error, "reason", ""))
    """
    (recipe.folder / "tasks.py").write_text(FAILING_TASKS)
    with closed_port() as port:
        recipe.env["DOWN"] = f"redis://127.0.0.1:{port}"
        recipe.start("celery", "--concurrency=1", "--without-mingle")
        out = subprocess.check_output([sys.executable, "-c", caller], env=recipe.env, text=True)
    held, down, lost = out.splitlines()
    assert held.startswith("lock 'job' ")
    assert down.count(f"127.0.0.1:{port}") == 1
    assert lost.startswith("lock 'job' was lost")
    assert lost.endswith(" foreign")


@pytest.fixture
def rq_queue(recipe):
    import rq  # the quick tests collect this file without the recipes' packages

    settings = FILES["worker_settings.py"].replace(URL, recipe.desk.url)
    (recipe.folder / "worker_settings.py").write_text(settings)
    with redis.Redis.from_url(recipe.desk.url) as connection:
        yield rq.Queue(connection=connection)
    for worker in recipe.programs:  # after SIGTERM, RQ can hang while it ends its subscription
        os.kill(worker.pid, signal.SIGKILL)


def result_of(job):
    result = eventually(job.latest_result, PATIENCE_S)
    assert not result.exc_string
    return result.return_value


def test_the_rq_recipe_skips_a_duplicate_and_renews_the_lock_of_a_job(recipe, rq_queue):
    recipe.write("jobs.py", "desk.work()")
    for _ in range(2):
        recipe.start("rq")
    first = rq_queue.enqueue("jobs.import_orders", "north")
    recipe.wait_until_work_begins()
    assert result_of(rq_queue.enqueue("jobs.import_orders", "north")) is None
    eventually(is_renewed(recipe.locks, "lock:import:north", 10_000), PATIENCE_S)
    recipe.let_work_end()
    assert result_of(first) == "done"
    eventually(lambda: not recipe.locks.keys(), 2)  # sooner than the key could expire


def test_an_rq_job_that_times_out_releases_its_lock(recipe, rq_queue):
    recipe.write("jobs.py", "desk.work()")
    recipe.start("rq")
    job = rq_queue.enqueue("jobs.import_orders", "north", job_timeout=3)
    recipe.wait_until_work_begins()
    assert "JobTimeoutException" in eventually(job.latest_result, PATIENCE_S).exc_string
    eventually(lambda: not recipe.locks.keys(), 2)


def test_an_rq_job_fails_after_a_loss_and_in_an_outage(recipe, rq_queue):
    def error_of(job):
        return eventually(job.latest_result, PATIENCE_S).exc_string

    recipe.write("jobs.py", "desk.work()")
    recipe.start("rq")
    job = rq_queue.enqueue("jobs.import_orders", "north")
    recipe.wait_until_work_begins()
    recipe.locks.flush()
    recipe.let_work_end()
    assert "LockLost" in error_of(job)
    recipe.locks.kill()
    assert "NoQuorum" in error_of(rq_queue.enqueue("jobs.import_orders", "north"))
    assert not recipe.desk.command("EXISTS", "began", "end")


def test_an_rq_job_finishes_and_releases_its_lock_after_sigterm(recipe, rq_queue):
    recipe.write("jobs.py", "desk.work()")
    worker = recipe.start("rq")
    job = rq_queue.enqueue("jobs.import_orders", "north")
    recipe.wait_until_work_begins()
    os.kill(worker.pid, signal.SIGTERM)
    eventually(is_renewed(recipe.locks, "lock:import:north", 10_000), PATIENCE_S)
    recipe.let_work_end()
    assert result_of(job) == "done"
    eventually(lambda: not recipe.locks.keys(), 2)


def test_a_killed_rq_job_fails_and_its_lock_expires_within_10_s(recipe, rq_queue):
    recipe.write("jobs.py", "desk.work()")
    recipe.start("rq")
    job = rq_queue.enqueue("jobs.import_orders", "north")
    os.kill(recipe.wait_until_work_begins(), signal.SIGKILL)
    assert 0 < recipe.locks.command("PTTL", "lock:import:north") <= 10_000
    eventually(lambda: job.is_failed, PATIENCE_S)


def test_a_lock_that_an_rq_job_forgets_stays_without_a_warning(recipe, rq_queue):
    recipe.write("jobs.py", "global kept; kept = client.acquire('forgotten', 3_600_000)")
    worker = recipe.start("rq")
    for shop in "north", "south":  # the second job shows that the first one's process has ended
        assert result_of(rq_queue.enqueue("jobs.import_orders", shop)) == "done"
    assert recipe.locks.command("PTTL", "forgotten") > 3_000_000
    assert "forgotten" not in worker.said()


TLS_JOB = """
import ssl
import redis

def builds_a_tls_context(kind, url):
    contexts = []
    load = ssl.SSLContext.load_verify_locations

    def record(context, *args, **keywords):
        contexts.append(context)
        load(context, *args, **keywords)

    ssl.SSLContext.load_verify_locations = record
    if kind == "native":
        from locks import client
        lock = client.lock("lock:job")
    else:
        from redlock_fast.compat.redis_lock import Lock
        lock = Lock(redis.from_url(url), "lock:job", 10)
    with lock:
        return bool(contexts)
"""


@pytest.mark.parametrize("has_settings", [True, False])
def test_the_rq_settings_save_each_job_a_tls_context(
    recipe, rq_queue, certs, make_tls_front, has_settings
):
    url = certs.url(make_tls_front(recipe.locks).port)
    (recipe.folder / "locks.py").write_text(FILES["locks.py"].replace(URL, url))
    (recipe.folder / "jobs.py").write_text(TLS_JOB)
    if has_settings:
        recipe.start("rq")
    else:
        recipe.run("rq", "worker", "--url", recipe.desk.url)
    for kind in "native", "drop-in":
        job = rq_queue.enqueue("jobs.builds_a_tls_context", kind, url)
        assert result_of(job) is not has_settings
