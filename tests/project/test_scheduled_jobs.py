"""The programs of docs/guides/scheduled-jobs.md meet each fault that the page names."""

import os
import re
import shlex
import signal
import time
from contextlib import suppress

import psutil
import pytest
from support.helpers import HOUR, SLACK_MS, eventually, is_renewed
from support.jobs import edit, wait_for_log
from support.recipes import DOCS, PATIENCE_S, recipe, wait_for_count

__all__ = ["recipe"]

PAGE = (DOCS / "guides/scheduled-jobs.md").read_text()
INVOICES, BACKUP = "lock:invoices", "lock:backup"
HANDLER = "lambda number, frame: sys.exit(128 + number)"

needs_run = pytest.mark.linux("run")
pytestmark = pytest.mark.slow


def start_nightly(recipe):
    return recipe.start("python nightly.py")


def start_and_wait_for_a_refusal(recipe, start):
    """Start one more machine, and return it once the server has refused it the lock."""

    def attempts():
        return re.search(rb"cmdstat_set:calls=(\d+)", recipe.locks.command("INFO", "all"))[1]

    before = attempts()
    machine = start(recipe)
    eventually(lambda: attempts() != before, PATIENCE_S)
    return machine


def test_the_nightly_job_runs_on_one_machine(recipe):
    recipe.write("nightly.py", "desk.desk.rpush('ran', 1)")
    machines = [start_nightly(recipe) for _ in range(3)]
    assert [(each.wait(), each.said()) for each in machines] == [(0, "")] * 3
    assert recipe.desk.command("LLEN", "ran") == 1
    assert 11 * HOUR < recipe.locks.command("PTTL", INVOICES) <= 12 * HOUR

    late = "import logging; logging.basicConfig(level='INFO'); import nightly"
    late = recipe.run("python", "-c", f"{late}; assert nightly.send_invoices() is None")
    assert late.wait() == 0
    assert re.search("INFO.*is skipped: its job finished", late.said())
    assert recipe.desk.command("LLEN", "ran") == 1


def test_a_waiting_machine_takes_over_a_nightly_job_that_fails(recipe):
    recipe.write("nightly.py", "desk.work()")
    first = start_nightly(recipe)
    recipe.wait_until_work_begins()
    second = start_and_wait_for_a_refusal(recipe, start_nightly)
    recipe.let_work_end("badly")
    assert recipe.wait_until_work_begins() == second.pid
    recipe.let_work_end()
    assert (first.wait(), second.wait()) == (1, 0)


def test_a_nightly_job_that_fails_after_the_others_have_given_up_is_missed(recipe):
    recipe.write("nightly.py", "desk.work()")
    first = start_nightly(recipe)
    recipe.wait_until_work_begins()
    assert start_nightly(recipe).wait() == 0
    recipe.let_work_end("badly")
    assert first.wait() == 1
    assert not recipe.desk.command("EXISTS", "began")
    assert not recipe.locks.keys()


@pytest.mark.parametrize(("wait", "status", "runs"), [("wait=5_000, ", 0, 1), ("", 1, 0)])
def test_only_with_wait_does_the_nightly_job_survive_a_short_outage(recipe, wait, status, runs):
    recipe.write("nightly.py", "desk.desk.rpush('ran', 1)")
    edit(recipe, "nightly.py", "wait=5_000, ", wait)
    due = "import desk; desk.desk.rpush('due', 1)"
    edit(recipe, "nightly.py", "\nsend_invoices()", f"\n{due}; send_invoices()")
    recipe.locks.kill()
    machines = [start_nightly(recipe) for _ in range(2)]
    wait_for_count(recipe, "due", 2)
    time.sleep(1.5)
    if not wait:  # these give up within 2 s
        for machine in machines:
            wait_for_log(machine, "NoQuorum")
    recipe.locks.restart()
    assert [each.wait() for each in machines] == [status] * 2
    assert recipe.desk.command("LLEN", "ran") == runs


@pytest.mark.parametrize(
    ("number", "handler", "blocks_a_retry"),
    [
        pytest.param("SIGKILL", HANDLER, True, id="killed"),
        pytest.param("SIGTERM", "signal.SIG_DFL", True, id="no handler"),
        pytest.param("SIGTERM", "lambda *_: sys.exit()", True, id="exit without a status"),
        pytest.param("SIGTERM", "lambda *_: sys.exit(0)", True, id="exit with 0"),
        pytest.param("SIGTERM", HANDLER, False, id="as printed"),
    ],
)
def test_a_signal_frees_the_nightly_lock_only_by_an_exit_with_a_failure(
    recipe, number, handler, blocks_a_retry
):
    recipe.write("nightly.py", "desk.work()")
    edit(recipe, "nightly.py", HANDLER, handler)
    first = start_nightly(recipe)
    os.kill(recipe.wait_until_work_begins(), signal.Signals[number])
    first.wait()
    assert (11 * HOUR < recipe.locks.command("PTTL", INVOICES) <= 12 * HOUR) == blocks_a_retry
    recipe.let_work_end()
    assert start_nightly(recipe).wait() == 0
    assert recipe.desk.command("EXISTS", "began") == (not blocks_a_retry)


@pytest.mark.parametrize("has_limit", [False, True])
def test_a_hung_nightly_job_blocks_later_runs_unless_it_has_max_hold(recipe, has_limit):
    recipe.write("nightly.py", "desk.work()")
    limit = ", max_hold=timedelta(seconds=10)" if has_limit else ""
    edit(recipe, "nightly.py", "timedelta(hours=12)", f"timedelta(seconds=10){limit}")
    hung = start_nightly(recipe)
    recipe.wait_until_work_begins()
    time.sleep(10 + SLACK_MS / 1000)
    later = start_nightly(recipe)
    if has_limit:
        assert recipe.wait_until_work_begins() == later.pid
        recipe.let_work_end()
    else:
        assert later.wait() == 0
        assert not recipe.desk.command("EXISTS", "began")
    recipe.let_work_end()
    assert (hung.wait(), later.wait()) == (int(has_limit), 0)
    if not has_limit:  # a job that takes longer than `min_hold` keeps its lock only until it ends
        assert not recipe.locks.keys()


@pytest.mark.parametrize(("keep_data", "runs"), [(False, 2), (True, 1)])
def test_a_restart_repeats_the_nightly_job_only_without_persistence(recipe, keep_data, runs):
    recipe.write("nightly.py", "desk.desk.rpush('ran', 1)")
    assert start_nightly(recipe).wait() == 0
    recipe.locks.restart(keep_data)
    assert start_nightly(recipe).wait() == 0
    assert recipe.desk.command("LLEN", "ran") == runs


def test_restarting_three_servers_in_turn_repeats_the_nightly_job(recipe, make_local_masters):
    servers = make_local_masters(3)
    recipe.write("nightly.py", "desk.desk.rpush('ran', 1)")
    edit(recipe, "locks.py", f'"{recipe.locks.url}"', repr(servers.urls))
    assert start_nightly(recipe).wait() == 0
    for server in servers:
        server.restart()
    assert start_nightly(recipe).wait() == 0
    assert recipe.desk.command("LLEN", "ran") == 2


def schedule_often(recipe, work, replicas):
    """Start schedulers with a period of 3 s. APScheduler skips a job that is over 1 s late."""
    slot = "int(time.time() // 3)"
    recipe.write("schedule.py", f"slot = {slot}; {work}")
    path = recipe.folder / "schedule.py"
    code = path.read_text().replace('minute="*/10"', 'second="*/3"')
    code = code.replace("wait=5_000", "wait=100").replace("minutes=5", "seconds=1.5")
    report = f"desk.desk.rpush(f'fired:{{{slot}}}', 1); import_prices()"
    code = re.sub(r"(@scheduler.*\n)", rf"\1def tick(): {report}\n", code)
    path.write_text(f"import desk, time\n{code}")
    return [recipe.start("python schedule.py") for _ in range(replicas)]


def slots_fired_by(recipe, replicas):
    keys = recipe.desk.command("KEYS", "fired:*")
    return sum(recipe.desk.command("LLEN", key) >= replicas for key in keys)


def test_apscheduler_runs_a_short_job_on_one_replica(recipe):
    """Three schedulers trigger the job in each period, and it must run only once in each.

    The job ends at once, so the recipe must keep the lock afterwards to stop a slower scheduler.
    """
    schedule_often(recipe, "desk.desk.rpush('ran', slot)", 3)
    eventually(lambda: slots_fired_by(recipe, 3) >= 3, PATIENCE_S)
    eventually(lambda: recipe.desk.command("LLEN", "ran") >= 3, PATIENCE_S)
    ran = recipe.desk.command("LRANGE", "ran", 0, -1)
    assert len(ran) == len(set(ran))


def test_apscheduler_does_not_overlap_a_long_job(recipe):
    programs = schedule_often(recipe, "desk.work()", 2)
    recipe.wait_until_work_begins()
    before = slots_fired_by(recipe, 1)
    eventually(lambda: slots_fired_by(recipe, 1) >= before + 2, PATIENCE_S)
    assert not recipe.desk.command("EXISTS", "began")
    recipe.let_work_end()
    recipe.wait_until_work_begins()
    recipe.let_work_end()
    assert "Traceback" not in "".join(program.said() for program in programs)


# Takes the place of the trigger. Each replica runs the job once, when the test tells it to.
ON_REQUEST = """
import desk

@scheduler.scheduled_job("date", misfire_grace_time=None)
def on_request():
    desk.desk.rpush("ready", 1)
    desk.desk.blpop("due", 60)
    desk.desk.rpush("fired", 1)
    try:
        import_prices()
    finally:
        desk.desk.rpush("finished", 1)

"""


def schedule_once(recipe, replicas):
    """Start the schedulers. Returns them by PID, and a function that makes their job due."""

    def fire():
        recipe.desk.command("RPUSH", "due", *[1] * replicas)
        wait_for_count(recipe, "fired", replicas)

    recipe.write("schedule.py", "desk.work()")
    path = recipe.folder / "schedule.py"
    code, count = re.subn(r"@scheduler.scheduled_job.*\n", ON_REQUEST, path.read_text())
    assert count == 1
    path.write_text(code)
    programs = [recipe.start("python schedule.py") for _ in range(replicas)]
    wait_for_count(recipe, "ready", replicas)
    return {program.pid: program for program in programs}, fire


def test_apscheduler_runs_a_job_once_although_the_server_restarts_when_it_is_due(recipe):
    _, fire = schedule_once(recipe, 3)
    recipe.let_work_end()
    recipe.locks.kill()
    fire()
    time.sleep(1.5)
    recipe.locks.restart()
    wait_for_count(recipe, "finished", 3)
    assert recipe.desk.command("LLEN", "began") == 1


def test_apscheduler_skips_a_run_in_a_longer_outage(recipe):
    programs, fire = schedule_once(recipe, 1)
    (program,) = programs.values()
    recipe.locks.kill()
    fire()
    eventually(lambda: "NoQuorum" in program.said(), PATIENCE_S)
    assert not recipe.desk.command("EXISTS", "began")


def test_apscheduler_repeats_a_job_that_lost_its_lock_on_a_replica_that_still_waits(recipe):
    programs, fire = schedule_once(recipe, 2)
    fire()
    first = programs.pop(recipe.wait_until_work_begins())
    recipe.locks.command("DEL", "lock:import-prices")
    recipe.let_work_end()
    assert recipe.wait_until_work_begins() in programs
    recipe.let_work_end()
    eventually(lambda: "LockLost" in first.said(), PATIENCE_S)


def test_apscheduler_finishes_its_job_after_sigterm(recipe):
    programs, fire = schedule_once(recipe, 1)
    fire()
    program = programs[recipe.wait_until_work_begins()]
    os.kill(program.pid, signal.SIGTERM)
    eventually(is_renewed(recipe.locks, "lock:import-prices", 300_000), PATIENCE_S)
    recipe.let_work_end()
    assert (program.wait(), program.said()) == (0, "")
    assert recipe.desk.command("LLEN", "finished") == 1
    assert recipe.locks.keys() == [b"lock:import-prices"]


# Takes the place of the page's job. Ten of these keep the other ten waiting for a thread for 2 s.
MANY_JOBS = """
import desk, time

desk.desk.rpush("ready", 1)
due = time.gmtime(float(desk.desk.blpop("due", 60)[1]))
for number in range(20):
    @scheduler.scheduled_job(
        "cron", hour=due.tm_hour, minute=due.tm_min, second=due.tm_sec, id=f"{{number:02}}"
    )
    @client.try_lock(f"lock:job:{{number}}"{options})
    def job(number=number):
        time.sleep(2)
        desk.desk.rpush("ran", number)

"""


@pytest.mark.parametrize("as_printed", [True, False])
def test_apscheduler_runs_many_jobs_that_are_due_together_only_with_the_grace_time(
    recipe, as_printed
):
    recipe.write("schedule.py", "pass")
    options = re.search(r'@client.try_lock\("lock:import-prices"(.*)\)', PAGE)[1]
    edit(
        recipe,
        "schedule.py",
        "signal.signal(",
        f"{MANY_JOBS.format(options=options)}signal.signal(",
    )
    if not as_printed:
        edit(recipe, "schedule.py", '"misfire_grace_time": 60', "")
    programs = [recipe.start("python schedule.py") for _ in range(3)]
    wait_for_count(recipe, "ready", 3)
    recipe.desk.command("RPUSH", "due", *[time.time() + 4] * 3)
    if as_printed:
        wait_for_count(recipe, "ran", 20)
    else:
        for program in programs:
            wait_for_log(program, "was missed by")
    for program in programs:
        program.end()
    ran = sorted(map(int, recipe.desk.command("LRANGE", "ran", 0, -1)))
    assert (ran == list(range(20))) == as_printed


def start_cron(recipe, job="sh -c 'echo ran >>runs'", limits="-k 1m 6h"):
    """Start the manual's cron line with this job, and these arguments of `timeout`."""
    (line,) = re.findall(r"^0 3 .*/(redlock-fast .* -k 1m 6h .*)$", PAGE, re.MULTILINE)
    recipe.env["REDLOCK_MASTERS"] = recipe.locks.url
    line = line.replace("-k 1m 6h", limits).replace("/usr/local/bin/backup", job)
    return recipe.run(*shlex.split(line))


def start_backup(recipe, at_sigterm, limits="-k 1m 6h", wrapper="exec {}"):
    """Start the cron line with a job that never ends by itself. Returns `run` and the job."""
    job = f"trap 'touch stopped; {at_sigterm}' TERM; echo $$ >pid; mv pid began"
    (recipe.folder / "job").write_text(f"{job}; while :; do sleep .05; done")
    program = start_cron(recipe, shlex.join(["sh", "-c", wrapper.format("sh job")]), limits)
    eventually((recipe.folder / "began").exists, PATIENCE_S)
    return program, psutil.Process(int((recipe.folder / "began").read_text()))


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@needs_run
def test_cron_runs_a_short_job_on_one_machine(recipe):
    assert start_cron(recipe, "sh -c 'exit 3'").wait() == 3  # a failure frees the lock at once
    assert start_cron(recipe).wait() == 0
    late = start_cron(recipe)
    assert (late.wait(), late.said()) == (75, "")
    assert (recipe.folder / "runs").read_text() == "ran\n"


@needs_run
def test_a_waiting_machine_takes_over_a_cron_job_that_fails(recipe):
    first, job = start_backup(recipe, "exit 1")
    second = start_and_wait_for_a_refusal(recipe, start_cron)
    job.terminate()
    assert (first.wait(), second.wait()) == (1, 0)
    assert (recipe.folder / "runs").read_text() == "ran\n"


@needs_run
def test_cron_runs_a_job_once_after_a_short_outage_and_skips_it_in_a_long_one(recipe):
    recipe.locks.kill()
    skipped = start_cron(recipe)
    assert skipped.wait() == 69
    assert "refused" in skipped.said()
    programs = [start_cron(recipe) for _ in range(3)]
    time.sleep(1.5)
    recipe.locks.restart()
    assert sorted(program.wait() for program in programs) == [0, 75, 75]
    assert (recipe.folder / "runs").read_text() == "ran\n"


@needs_run
@pytest.mark.parametrize("at_sigterm", ["exit 1", ":"], ids=["exits", "goes on"])
def test_a_cron_job_is_stopped_after_a_loss(recipe, at_sigterm):
    program, job = start_backup(recipe, at_sigterm)
    recipe.locks.flush()
    assert program.wait() == 79
    assert (recipe.folder / "stopped").exists()
    assert has_ended(job)
    assert not recipe.locks.keys()


@needs_run
@pytest.mark.parametrize("status", [1, 0])
def test_a_cron_job_gets_sigterm_in_a_deploy_and_keeps_its_lock_if_it_exits_with_0(recipe, status):
    program, _ = start_backup(recipe, f"exit {status}")
    os.kill(program.pid, signal.SIGTERM)
    assert program.wait() == status
    assert (recipe.folder / "stopped").exists()
    assert start_cron(recipe).wait() == (0 if status else 75)


@needs_run
def test_timeout_ends_a_hung_cron_job_and_frees_its_lock(recipe):
    program, job = start_backup(recipe, ":", limits="-k 1s 3s")
    assert program.wait() != 0
    assert has_ended(job)
    assert not recipe.locks.keys()


@needs_run
@pytest.mark.parametrize(("wrapper", "is_limited"), [("exec {}", True), ("{}; exit", False)])
def test_the_time_to_stop_after_sigterm_is_limited_only_with_exec(recipe, wrapper, is_limited):
    program, job = start_backup(recipe, ":", limits="-k 1s 6h", wrapper=wrapper)
    os.kill(program.pid, signal.SIGTERM)
    eventually((recipe.folder / "stopped").exists, PATIENCE_S)
    if not is_limited:
        time.sleep(3)
        assert not has_ended(job)
        job.kill()
    assert program.wait() != 0
    assert has_ended(job)


@needs_run
def test_killing_run_kills_the_cron_job_and_releases_its_lock(recipe):
    program, job = start_backup(recipe, ":")
    os.kill(program.pid, signal.SIGKILL)
    eventually(lambda: has_ended(job) and not recipe.locks.keys(), 20)  # long before it expires


@needs_run
def test_after_its_machine_has_gone_down_a_cron_job_is_not_retried(recipe):
    program, _ = start_backup(recipe, ":")
    first = psutil.Process(program.pid)
    # All stop before any dies, or one of them would clean up after the others.
    for each in first, *first.children():
        each.suspend()
    for each in first, *first.children(recursive=True):
        with suppress(psutil.NoSuchProcess):  # the job's `sleep`
            each.kill()
    retry = start_cron(recipe)
    assert (retry.wait(), retry.said()) == (75, "")
    assert 0 < recipe.locks.command("PTTL", BACKUP) <= 60_000
