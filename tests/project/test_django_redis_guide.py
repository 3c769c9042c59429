"""Run the Django programs of docs/guides/migrating/redis-py.md. They need the group `web`."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.deployment import blocks, several_machines

pytestmark = pytest.mark.extra

PAGE = (Path(__file__).resolve().parents[2] / "docs/guides/migrating/redis-py.md").read_text()
BLOCKS = re.findall(r"(?ms)^<!-- file: (\S+) -->\n```python\n(.*?)^```$", PAGE)
# A second caller waits beside a holder, and the holder's key is then deleted during the work.
CONTEST = """
import threading
import reports
from reports import cache, make_report

holder = cache.lock("report", timeout=60, thread_local=False)
assert holder.acquire()
print(make_report())
threading.Timer(0.2, holder.release).start()
print(make_report())
reports.work = lambda: cache.delete("report")
print(make_report())
"""
# Without a DSN, Sentry sends nothing.
SENTRY = """
import sentry_sdk
from sentry_sdk.integrations.redis import RedisIntegration

sentry_sdk.init(dsn="", integrations=[RedisIntegration()], auto_enabling_integrations=False)
"""


@pytest.fixture
def project(tmp_path):
    folder = tmp_path / "project"
    folder.mkdir()
    for name, text in BLOCKS:
        with (folder / name).open("a") as file:
            file.write(text.replace("...  # make the report", "work()"))
    with (folder / "reports.py").open("a") as file:
        file.write("def work(): pass\n")
    return folder


def run(project, code, **urls):
    """Run `code` in Django's shell, and return its lines of output."""
    command = [sys.executable, "-m", "django", "shell", "--settings=settings", "-v0", "-c", code]
    done = subprocess.run(
        command, cwd=project, env=os.environ | urls, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_the_cache_locks_through_the_drop_in_and_excludes_old_processes(
    project, make_local_masters
):
    (server,) = make_local_masters(1)
    urls = {"CACHE_URL": server.url, "LOCKS_URL": server.url}
    assert run(project, dict(BLOCKS)["check.py"], **urls) == re.findall(
        "should print `(.*?)`", PAGE
    )
    assert run(project, CONTEST, **urls) == ["busy", "made", "check it"]

    attempt = "from reports import cache; print(cache.lock('report').acquire(blocking=False))"
    assert run(project, attempt, **urls) == ["True"]
    assert server.command("PTTL", ":1:report") == -1
    settings = project / "settings.py"
    settings.write_text(settings.read_text().replace('compat.install("redis_lock")', ""))
    assert run(project, attempt, **urls) == ["False"]


@pytest.mark.slow  # `make recipes` installs Sentry
def test_under_sentry_the_settings_keep_the_fast_path_and_default_timeout(
    project, make_local_masters
):
    (server,) = make_local_masters(1)
    urls = {"CACHE_URL": server.url, "LOCKS_URL": server.url}
    (expiry,) = re.findall("`(compat[^`]*default_timeout = 10)`", PAGE)
    settings = project / "settings.py"
    text = f"{settings.read_text()}{expiry}\n{SENTRY}"
    code = "from check import lock; lock.acquire(); print(lock.redis.pttl(lock.name) > 0)"
    settings.write_text(text)
    assert run(project, code, **urls) == [":1:report True", "True"]

    server.command("FLUSHALL")
    settings.write_text(text.replace("compat.bypass_tracers = True", ""))
    assert run(project, code, **urls) == [":1:report False", "False"]


@pytest.mark.linux("a download of Redis 7.0")
def test_the_alias_locks_on_the_production_server(project, tmp_path, make_local_masters):
    (cache,) = make_local_masters(1)
    for name in "reports.py", "check.py":
        path = project / name
        moved = 'import caches; cache = caches["locks"]'
        path.write_text(path.read_text().replace("import cache", moved))
    with several_machines(tmp_path, 1) as site:
        site.client.follow(*blocks("production", "5."))
        site.servers[0].start()
        urls = {"CACHE_URL": cache.url, "LOCKS_URL": site.urls[0]}
        assert run(project, "import check", **urls) == ["lock:1:report True"]
        assert run(project, CONTEST, **urls) == ["busy", "made", "check it"]
