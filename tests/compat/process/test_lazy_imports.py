"""The drop-ins with CPython 3.15's lazy imports."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs CPython 3.15")

MANUAL = Path(__file__).parents[3] / "docs/reference/platforms.md"
FILTER = "\n".join(["import atexit, sys", *re.findall(".*_imports_filter.*", MANUAL.read_text())])

# Each takes a lock, and defines `release`.
LOCKS = {
    "redis_lock": "lock = ours.Lock(client, 'job'); lock.acquire(); release = lock.release",
    "python_redis_lock": "lock = ours.Lock(client, 'job'); lock.acquire(); release = lock.release",
    "pottery": "lock = ours.Redlock(key='job', masters={client}); lock.acquire()\n"
    "release = lock.release",
    "redlock": "lock = ours.RedLock('job', [client]); lock.acquire(); release = lock.release",
    "redlock_py": "manager = ours.Redlock([client])\n"
    "release = functools.partial(manager.unlock, manager.lock('job', 100_000))",
}
AT_EXIT = """
import functools, sys, redis
from redlock_fast.compat import {name} as ours

class Job:
    def __del__(self):
        self.release()

job = Job()  # before the client, which would otherwise be finalized first
client = redis.Redis.from_url(sys.argv[1])
{lock}
job.release = release
assert client.dbsize()
"""
# Maps a drop-in to where programs find its original's class.
CLASSES = {
    "redis_lock": ["redis.lock.Lock", "redis.client.Lock"],
    "redis_lock_asyncio": ["redis.asyncio.lock.Lock", "redis.asyncio.client.Lock"],
    "python_redis_lock": ["redis_lock.Lock"],
    "pottery": ["pottery.Redlock", "pottery.redlock.Redlock", "pottery.aioredlock.AIORedlock"],
    "redlock": ["redlock.RedLock", "redlock.lock.RedLock"],
    "redlock_py": ["redlock.Redlock"],
    "aioredlock": ["aioredlock.Aioredlock"],
}


def run(code, *args, mode="all", cwd=None):
    command = [sys.executable, "-X", f"lazy_imports={mode}", "-c", code, *args]
    done = subprocess.run(command, capture_output=True, text=True, timeout=40, check=False, cwd=cwd)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.sampled
@pytest.mark.parametrize("name", LOCKS)
@pytest.mark.parametrize("start", ["", FILTER], ids=["alone", "with the manual's filter"])
def test_a_finalizer_releases_at_exit(masters, name, start):
    run(start + AT_EXIT.format(name=name, lock=LOCKS[name]), masters[0].url)
    assert set(masters[0].keys()) <= {b"lock-signal:job"}


@pytest.mark.extra
@pytest.mark.parametrize("mode", ["normal", "all"])
@pytest.mark.parametrize("name", CLASSES)
def test_install_replaces_each_name_even_if_a_lazy_import_precedes_it(name, mode):
    places = [place.rpartition(".") for place in CLASSES[name]]
    lines = [f"lazy from {home} import {kind} as c{i}" for i, (home, _, kind) in enumerate(places)]
    lines += [f"from redlock_fast import compat; ours = compat.install({name!r})"]
    lines += [f"assert c{i} is ours.{kind}" for i, (*_, kind) in enumerate(places)]
    run("\n".join([*lines, "[getattr(ours, each) for each in ours.__all__]"]), mode=mode)


@pytest.mark.extra
def test_install_keeps_the_error_class_of_an_installed_redlock(tmp_path):
    (tmp_path / "redlock").mkdir()
    (tmp_path / "redlock/__init__.py").touch()
    (tmp_path / "redlock/lock.py").write_text("class RedLockError(Exception): theirs = True")
    code = "from redlock_fast import compat; assert compat.install('redlock').RedLockError.theirs"
    run(code, cwd=tmp_path)


@pytest.mark.extra
@pytest.mark.parametrize("mode", ["normal", "all"])
def test_a_lazily_imported_error_of_redlock_py_catches_the_drop_ins(mode):
    code = """
lazy from redlock import CannotObtainLock
from redlock_fast.compat.redlock_py import Redlock
try:
    Redlock([])
except CannotObtainLock:
    pass
"""
    run(code, mode=mode)


@pytest.mark.extra
def test_the_manuals_filter_keeps_only_the_named_packages_eager():
    code = f"""
{FILTER}
import graphlib, types
from redlock_fast import Redlock
import redis
Redlock, redis.Redis
modules = [each for name, each in sys.modules.items() if name.startswith(("redlock_fast", "redis"))]
kinds = {{type(value) for each in modules for value in vars(each).values()}}
assert types.LazyImportType not in kinds and "graphlib" not in sys.modules
"""
    run(code)
