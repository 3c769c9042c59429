"""Run the recipes of docs/guides/recipes.md with the real frameworks.

Files and commands come from the page. Only the server's URL and the `...` placeholders for the
user's work are replaced. Most of that work reports its start to a second Redis server, the *desk*,
and blocks there until the test lets it finish. So the tests wait for events, not for fixed times.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.fakes import PASS
from support.helpers import closed_port, eventually

from redlock_fast.testing import LocalMaster, MakeLocalMasters

pytestmark = pytest.mark.slow

DOCS = Path(__file__).resolve().parents[2] / "docs"
PAGE = (DOCS / "guides/recipes.md").read_text()
FILES = dict(
    re.findall(r"^<!-- file: (\S+) -->\n```python\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE)
)
COMMANDS = re.findall(r"^```sh\n(.*)\n```$", PAGE, re.MULTILINE)
COMMANDS += [f"python {name}" for name in FILES]
URL = "redis://127.0.0.1:6379"
PATIENCE_S = 60  # the timeout for steps that take a second or two on an idle machine

DESK = """
import asyncio, os, redis

desk = redis.Redis.from_url(os.environ["DESK"], socket_timeout=None)

def work():
    desk.rpush("began", os.getpid())
    _, how = desk.blpop("end", 60)
    assert how == b"well"

async def work_async():
    await asyncio.to_thread(work)
"""


class Program:
    """A subprocess in its own process group, with its output redirected to a log file."""

    def __init__(
        self, command: list[str], folder: Path, env: dict[str, str], fds: Iterable[int]
    ) -> None:
        self._log = folder / f"{os.urandom(4).hex()}.log"
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                command,
                cwd=folder,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=tuple(fds),
                start_new_session=True,
            )
        self.pid = self._process.pid

    def said(self) -> str:
        return self._log.read_text()

    def wait(self) -> int:
        """Wait for the program to exit, and return its exit status."""
        return self._process.wait(PATIENCE_S)

    def end(self) -> None:
        self._process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(10)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        sys.stdout.write(self.said())  # pytest shows this output if the test fails


class Recipe:
    """Writes the page's files and runs its commands.

    The server `locks` stores the locks, and `desk` synchronizes the programs with the test.
    """

    def __init__(self, folder: Path, locks: LocalMaster, desk: LocalMaster) -> None:
        self.folder = folder
        self.locks = locks
        self.desk = desk
        self.programs: list[Program] = []
        self.env = {
            **os.environ,
            "DESK": desk.url,
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join(filter(None, [str(folder), os.getenv("PYTHONPATH")])),
        }
        (folder / "desk.py").write_text(DESK)
        (folder / "locks.py").write_text(FILES["locks.py"].replace(URL, locks.url))

    def write(self, name: str, work: str) -> None:
        """Write the page's file `name`, with the code `work` in place of each `...` placeholder."""
        code, count = re.subn(r"\.\.\.  # .*", f"import desk; {work}", FILES[name])
        assert count
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(code.replace(URL, self.locks.url))

    def start(
        self,
        beginning: str,
        *args: str,
        fds: Iterable[int] = (),
        places: Mapping[str, str] | None = None,
    ) -> Program:
        """Start the page's command that starts with `beginning`, with `args` appended.

        `places` maps arguments of that command to their replacements.
        """
        command = next(line for line in COMMANDS if line.startswith(beginning))
        words = [(places or {}).get(word, word) for word in shlex.split(command)]
        program = Program([*words, *args], self.folder, self.env, fds)
        self.programs.append(program)
        return program

    def wait_until_work_begins(self) -> int:
        """Wait until a process calls `desk.work()`, and return its PID."""
        return int(eventually(lambda: self.desk.command("LPOP", "began"), PATIENCE_S))

    def let_work_end(self, how: str = "well") -> None:
        """Let one `desk.work()` call finish. It raises unless `how` is "well"."""
        self.desk.command("RPUSH", "end", how)


@pytest.fixture
def recipe(make_local_masters: MakeLocalMasters, tmp_path: Path) -> Iterator[Recipe]:
    recipe = Recipe(tmp_path, *make_local_masters(2))
    yield recipe
    for program in recipe.programs:
        program.end()


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    """A listening socket for a web server to inherit, so that requests queue while it starts."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener


def _post(listener: socket.socket, path: str) -> int:
    """Send a POST request, and return the response's status code."""
    url = f"http://127.0.0.1:{listener.getsockname()[1]}{path}"
    try:
        with urllib.request.urlopen(url, b"", timeout=PATIENCE_S) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def test_the_fastapi_recipe_returns_409_for_a_held_lock_and_500_for_a_lost_lock(
    recipe: Recipe, listener: socket.socket
) -> None:
    recipe.write("main.py", "await desk.work_async()")
    fd = listener.fileno()
    recipe.start("uvicorn", "--fd", str(fd), fds=[fd])
    with ThreadPoolExecutor() as pool:
        first = pool.submit(_post, listener, "/reports/2026")
        recipe.wait_until_work_begins()
        assert _post(listener, "/reports/2026") == 409
        recipe.let_work_end()
        assert first.result() == 200

        lost = pool.submit(_post, listener, "/reports/2026")
        recipe.wait_until_work_begins()
        recipe.locks.flush()
        assert lost.result() == 500
        recipe.let_work_end()


WEB_TESTS = """
import pytest

pytest_plugins = ["redlock_fast.testing"]

@pytest.mark.parametrize("year", [2026, 2027, 2028])
def test_report(web, local_masters, year):
    assert web.post(f"/reports/{year}").json() == {"made": year}
    for master in local_masters:
        master.command("SET", f"lock:report:{year}", "another client")
    assert web.post(f"/reports/{year}").status_code == 409
"""


def test_a_module_level_client_works_across_several_fastapi_tests(recipe):
    """Runs `WEB_TESTS` in a subprocess, with the conftest.py that docs/guides/testing.md shows."""
    recipe.write("main.py", "pass")
    page = (DOCS / "guides/testing.md").read_text()
    (fixture,) = re.findall(
        r"conftest.py -->\n```python\n(.*?)^```$", page, re.DOTALL | re.MULTILINE
    )
    (recipe.folder / "conftest.py").write_text(fixture)
    (recipe.folder / "test_web.py").write_text(WEB_TESTS)
    env = recipe.env | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    recipe.programs.append(tests := Program(["pytest", "-q", "-Werror"], recipe.folder, env, ()))
    assert tests.wait() == 0
    assert "3 passed" in tests.said()


@pytest.mark.parametrize("server", ["gunicorn", "uwsgi"])
def test_the_flask_recipe_returns_409_for_a_held_lock_and_500_for_a_lost_lock(
    recipe: Recipe, listener: socket.socket, server: str
) -> None:
    recipe.write("reports.py", "desk.work()")
    fd = listener.fileno()
    how = {"gunicorn": ["--bind", f"fd://{fd}"], "uwsgi": ["--virtualenv", sys.prefix]}
    recipe.start(server, *how[server], fds=[fd], places={"127.0.0.1:8000": f"fd://{fd}"})
    with ThreadPoolExecutor() as pool:
        first = pool.submit(_post, listener, "/reports/2026")
        one = recipe.wait_until_work_begins()
        # The worker that holds the lock is busy, so the other worker handles this request.
        assert _post(listener, "/reports/2026") == 409
        second = pool.submit(_post, listener, "/reports/2027")
        assert recipe.wait_until_work_begins() != one
        recipe.let_work_end()
        recipe.let_work_end()
        assert [first.result(), second.result()] == [200, 200]

        lost = pool.submit(_post, listener, "/reports/2026")
        recipe.wait_until_work_begins()
        recipe.locks.flush()
        recipe.let_work_end()
        assert lost.result() == 500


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
    eventually(lambda: results()[2:] == ["skipped"], PATIENCE_S)
    recipe.let_work_end()
    eventually(lambda: results()[2:] == ["skipped", "done"], PATIENCE_S)
    send("send_newsletter.delay()")
    eventually(lambda: results()[2:] == ["skipped", "done", "skipped"], PATIENCE_S)
    # The lock expires in time for tomorrow's run.
    assert 0 < recipe.locks.command("PTTL", "lock:newsletter") <= 12 * 3600_000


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


DJANGO_TESTS = """
from django.test import TestCase
from redlock_fast import NotAcquired
from redlock_fast.testing import LocalMasters, redirect

from shop.orders import client, ship

class ShipTests(TestCase):
    def setUp(self):
        servers = self.enterContext(LocalMasters(1))
        self.enterContext(redirect(client, servers.urls))

    def test_a_locked_order_is_shipped_only_later(self):
        with client.lock("lock:order:17"), self.assertRaises(NotAcquired):
            ship(17)
        ship(17)
"""


def test_the_django_recipe_passes_under_the_django_test_runner(recipe: Recipe) -> None:
    (recipe.folder / "manage.py").write_text(
        "from django.conf import settings\n"
        "from django.core.management import execute_from_command_line\n"
        f"settings.configure(INSTALLED_APPS=['shop'], LOCKS_URL={recipe.locks.url!r},\n"
        "    DATABASES={'default': {'ENGINE': 'django.db.backends.sqlite3'}})\n"
        "execute_from_command_line()\n"
    )
    recipe.write("shop/orders.py", "pass")
    (recipe.folder / "shop/tests.py").write_text(DJANGO_TESTS)
    command = ["python", "manage.py", "test", "shop.tests"]
    recipe.programs.append(tests := Program(command, recipe.folder, recipe.env, ()))
    assert (tests.wait(), "Ran 1 test" in tests.said()) == (0, True)


def schedule_every_second(recipe, work, replicas):
    recipe.write("schedule.py", work)
    path = recipe.folder / "schedule.py"
    code = path.read_text().replace('minute="*/10"', 'second="*"').replace("/ 600", "/ 1")
    report = "import desk; globals()['slot'] = slot; desk.desk.rpush(f'fired:{slot}', 1)"
    path.write_text(code.replace("    run_once(", f"    {report}\n    run_once("))
    return [recipe.start("python schedule.py") for _ in range(replicas)]


def slots_fired_by(recipe, replicas):
    keys = recipe.desk.command("KEYS", "fired:*")
    return sum(recipe.desk.command("LLEN", key) >= replicas for key in keys)


def test_apscheduler_runs_a_short_job_on_one_replica(recipe):
    """Three schedulers trigger the job each second, and it must run only once for each second.

    The job ends at once, so the recipe must keep the lock afterwards to stop a slower scheduler.
    """
    schedule_every_second(recipe, "desk.desk.rpush('ran', slot)", 3)
    eventually(lambda: slots_fired_by(recipe, 3) >= 3, PATIENCE_S)
    eventually(lambda: recipe.desk.command("LLEN", "ran") >= 3, PATIENCE_S)
    ran = recipe.desk.command("LRANGE", "ran", 0, -1)
    assert len(ran) == len(set(ran))


def test_apscheduler_does_not_overlap_a_long_job(recipe):
    programs = schedule_every_second(recipe, "desk.work()", 2)
    recipe.wait_until_work_begins()
    before = slots_fired_by(recipe, 1)
    eventually(lambda: slots_fired_by(recipe, 1) >= before + 2, PATIENCE_S)
    assert not recipe.desk.command("EXISTS", "began")
    recipe.let_work_end()
    recipe.wait_until_work_begins()
    recipe.let_work_end()
    assert "Traceback" not in "".join(program.said() for program in programs)


def test_cron_runs_a_short_job_on_one_machine(recipe):
    page = (DOCS / "reference/command-line.md").read_text()
    (script,) = re.findall(r"^0 3 .* --try -- sh -c '(.*)'$", page, re.MULTILINE)
    job = "sh -c '[ -e works ] || exit 3; echo ran >>runs'"
    script = script.replace("/usr/local/bin/backup", job)
    script = script.replace("sleep 60", "until [ -e minute-over ]; do sleep .05; done")
    words = ["redlock-fast", "run", "backup", "--try", "--master", recipe.locks.url, "--"]

    def start():
        recipe.programs.append(Program([*words, "sh", "-c", script], recipe.folder, recipe.env, ()))
        return recipe.programs[-1]

    assert start().wait() == 3  # a failure frees the lock at once
    (recipe.folder / "works").touch()
    first = start()
    eventually((recipe.folder / "runs").exists, PATIENCE_S)
    assert start().wait() == 75  # 75: the lock is still held, although the first job has finished
    (recipe.folder / "minute-over").touch()
    assert first.wait() == 0
    assert (recipe.folder / "runs").read_text() == "ran\n"


def candidates(recipe, count, work, ttl):
    recipe.write("leader.py", work)
    path = recipe.folder / "leader.py"
    path.write_text(path.read_text().replace("ttl=10_000", f"ttl={ttl}"))
    programs = [recipe.start("python leader.py") for _ in range(count)]
    eventually(lambda: all("standing by" in program.said() for program in programs), PATIENCE_S)
    return {program.pid: program for program in programs}


def test_a_leader_steps_down_on_sigterm(recipe):
    # With a ttl of an hour, only a release can let another candidate take over.
    programs = candidates(recipe, 3, "desk.work()", ttl=3_600_000)
    leader = programs.pop(recipe.wait_until_work_begins())
    standby, successor = programs.values()
    os.kill(leader.pid, signal.SIGTERM)
    os.kill(standby.pid, signal.SIGTERM)
    assert standby.wait() == 0
    # No successor may start while the leader is still finishing its current work.
    assert not recipe.desk.command("EXISTS", "began")
    recipe.let_work_end()
    assert leader.wait() == 0
    assert recipe.wait_until_work_begins() == successor.pid
    os.kill(successor.pid, signal.SIGTERM)
    recipe.let_work_end()
    assert successor.wait() == 0
    assert not recipe.locks.command("EXISTS", "lock:leader")


def test_a_leader_is_elected_after_a_crash_and_after_an_outage(recipe):
    programs = candidates(recipe, 2, "desk.desk.set('leader', desk.os.getpid())", ttl=2000)

    def leader():
        return int(recipe.desk.command("GETDEL", "leader") or 0)

    os.kill(programs.pop(eventually(leader, PATIENCE_S)).pid, signal.SIGKILL)
    (successor,) = programs.values()
    eventually(lambda: leader() == successor.pid, PATIENCE_S)
    recipe.locks.kill()
    eventually(lambda: "was lost" in successor.said().partition("not leading")[2], PATIENCE_S)
    leader()
    eventually(lambda: "no quorum" in successor.said().rpartition("not leading")[2], PATIENCE_S)
    assert not leader()
    recipe.locks.restart()
    eventually(lambda: leader() == successor.pid, PATIENCE_S)


def _log_in(recipe: Recipe, name: str, port: int, setup: str, work: str) -> None:
    """Run a recipe against the server at this port, after the code in `setup`."""
    recipe.write(name, work)
    path = recipe.folder / name
    server = '"redis.example.org", "port": 6379, "ssl": True'
    path.write_text(setup + path.read_text().replace(server, f'"127.0.0.1", "port": {port}'))
    assert recipe.start(f"python {name}").wait() == 0


def test_the_aws_iam_recipe_authenticates_with_a_signed_token(recipe: Recipe, make_fake) -> None:
    server = make_fake(lambda command, _: b"+OK\r\n" if command[0] == b"AUTH" else PASS)
    recipe.env = {name: value for name, value in recipe.env.items() if name[:4] != "AWS_"} | {
        "AWS_ACCESS_KEY_ID": "fake-id",
        "AWS_SECRET_ACCESS_KEY": "fake-secret",
        "AWS_DEFAULT_REGION": "eu-west-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    }
    _log_in(recipe, "aws_login.py", server.port, "", "pass")
    _, user, token = server.named("AUTH")[0]
    assert user == b"app"
    assert token.startswith(b"my-cache/?Action=connect&User=app&")
    assert re.search(rb"fake-id%2F\d+%2Feu-west-1%2Felasticache.*Expires=900.*Signature=", token)
    assert server.named("SET")


# Replaces Azure's credential class with one that issues 2 s tokens, and adds each to the Redis ACL.
ENTRA = """
import time, types, azure.identity, jwt, redis

class Identity:
    def __init__(self, **_):
        self.server = redis.Redis(port={port})

    def get_token(self, *scopes, **_):
        token = jwt.encode(dict(oid="app", exp=time.time() + 2), "fake" * 8)
        self.server.execute_command("ACL SETUSER app on ~* +@all", ">" + token)
        return types.SimpleNamespace(token=token)

azure.identity.DefaultAzureCredential = Identity

async def wait_for_a_new_login(cache):
    connection = await cache.connection_pool.get_connection()
    await cache.connection_pool.release(connection)
    sent, send = asyncio.Event(), connection.send_command
    connection.send_command = lambda *words, **more: sent.set() or send(*words, **more)
    await asyncio.wait_for(sent.wait(), 20)
"""


def test_the_entra_recipe_still_refreshes_the_application_login_after_a_lock_was_used(
    recipe,
) -> None:
    port = recipe.locks.port
    work = "await wait_for_a_new_login(cache)"
    _log_in(recipe, "entra_login.py", port, ENTRA.format(port=port), work)
