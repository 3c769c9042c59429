"""Run the Redis lock tests of real applications, with redis-py's lock and with the drop-in.

    python applications.py [NAME...]

The tests come from each package's source distribution, and the package itself from the dependency
group `peers`. The exit status is 0 only if every test has the same result with both locks, and the
drop-in takes the fast path exactly where expected. The server is started as in run.py.
django-redis's default lock must also outlast a stall of its server.
"""

import argparse
import json
import os
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest
from run import PORT, fetch, raise_loopback, run_apart, server

from redlock_fast import compat
from redlock_fast.testing import LocalMasters

FAST = "fast path"
STALL_S = 11  # longer than a `default_timeout` of 10 s


@dataclass(frozen=True)
class Application:
    package: str
    version: str
    sha256: str
    folder: str  # the tests' folder in the source distribution
    arguments: tuple[str, ...]  # pytest arguments that select the lock tests
    passed: int
    # The expected ways in which locks reach the server: FAST, or a substring of the reason that
    # `compat.path_of` gives for using the application's client. Each must occur, and no other may.
    paths: tuple[str, ...] = (FAST,)


APPLICATIONS = [
    Application(
        "django-redis",
        "7.0.0",
        "e48491c862f4350b0747ceb1016700686fb93c4f4e0fb9c490fe6c6658ffd933",
        "tests",
        # The suite runs each test with several Django settings modules. Select only "sqlite":
        # Django loads its settings once per process, so the others would repeat that run.
        ("tests/test_backend.py", "-k", "test_lock and [sqlite]"),
        passed=3,
    ),
    Application(
        "dogpile.cache",
        "1.5.0",
        "849c5573c9a38f155cd4173103c702b637ede0361c12e864876877d0cd125eec",
        "tests",
        ("tests/cache/test_redis_backend.py", "-k", "DistributedMutex or AsyncCreation"),
        passed=11,
    ),
    Application(
        "tooz",
        "9.2.0",
        "ab8f28c637400b6394fdaf4eb0861ced28368182a0a0c2bd5e811ab70583a047",
        "tooz/tests",
        ("tests/test_coordination.py", "-k", "lock"),
        passed=22,
    ),
    Application(
        "kombu",
        "5.7.0",
        "31e62fdfd2381caa3422f8e02b84a491d9a2180ddda74507b57f4cb1e1c2c2c9",
        "t",
        ("t/integration/test_redis.py", "-k", "restore_visible"),
        passed=4,
        paths=(FAST, "PrefixedStrictRedis overrides"),
    ),
    Application(
        "celery-redbeat",
        "2.4.2",
        "a590fef7ef39d7e4511174ce8bafe310e07ef6cdf84a240cd311946815bd90bb",
        "tests",
        ("tests/test_scheduler.py", "-k", "lock"),
        passed=7,
        paths=("a script of the lock is assigned",),
    ),
]

ENVIRONMENT = {
    "DOGPILE_REDIS_PORT": str(PORT),
    "REDIS_HOST": "127.0.0.1",
    "REDIS_6379_TCP": str(PORT),
    "TOOZ_TEST_URL": f"redis://127.0.0.1:{PORT}?timeout=30&lock_timeout=60",
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
}


class Outcomes:
    """A pytest plugin that records how each test ends."""

    def __init__(self):
        self.by_test = {}

    def pytest_runtest_logreport(self, report):
        if report.when == "call" or not report.passed:
            self.by_test[report.nodeid] = report.outcome


def install_and_count(paths):
    """Install the drop-in, and count its `acquire` calls in the Counter `paths`.

    The key is FAST if the lock uses redlock_fast's own connections. Otherwise it is the reason why
    the lock uses the application's client.
    """
    kind = compat.install("redis_lock").Lock
    acquire = kind.acquire

    def counted(lock, *args, **keywords):
        paths[compat.path_of(lock).reason or FAST] += 1
        return acquire(lock, *args, **keywords)

    kind.acquire = counted


def run_tests(application, folder, side):
    """Run the tests in this process, and write the results to the folder."""
    paths, outcomes = Counter(), Outcomes()
    if side == "drop-in":
        install_and_count(paths)
    os.environ.update(ENVIRONMENT)
    os.chdir(folder)
    options = ["-q", "-p", "no:cacheprovider", "-p", "xdist", "-c", os.devnull, "--rootdir", "."]
    options += ["--disable-warnings", "--tb=short", "-o", "python_classes=Test* *Test test_*"]
    with server():
        pytest.main([*options, *application.arguments], plugins=[outcomes])
    (folder / f"{side}.json").write_text(json.dumps([outcomes.by_test, paths]))


def compare(application):
    """Run the tests with the original and the drop-in, print a summary, and return the problems."""
    results = []
    # The folder's name must not contain "lock", because pytest's -k also matches it.
    with tempfile.TemporaryDirectory(prefix="peers-") as folder:
        fetch(application, Path(folder), application.folder)
        for side in ("original", "drop-in"):
            if run_apart([__file__, application.package, "--inside", folder, side]):
                return [f"the run with the {side} failed"]
            results.append(json.loads(Path(folder, f"{side}.json").read_text()))
    (original, _), (ours, paths) = results
    counts = Counter(ours.values())
    print(f"{application.package}: {dict(counts)}; {paths.get(FAST, 0)} locks took the fast path")
    for reason in sorted(paths.keys() - {FAST}):
        print(f"  {paths[reason]} went through the application's client: {reason}")
    wrong = [
        f"{test}: {original.get(test)} with the original, {ours.get(test)} with the drop-in"
        for test in sorted(original.keys() | ours.keys())
        if original.get(test) != ours.get(test)
    ]
    if counts["failed"] or counts["passed"] != application.passed:
        wrong.append(f"expected {application.passed} tests to pass, and none to fail")
    taken = {next((part for part in application.paths if part in path), path) for path in paths}
    if taken != set(application.paths):
        wrong.append(f"expected the paths {application.paths}")
    return wrong


def stall_django_redis():
    """Stall the server under django-redis's lock, which has no timeout. Return the problems."""
    compat.install("redis_lock")
    from django.conf import settings
    from django.core.cache import cache

    with LocalMasters(1) as servers:
        backend = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": servers.urls[0]}
        settings.configure(CACHES={"default": backend})
        lock = cache.lock("report")
        lock.acquire()
        servers.pause(0)
        time.sleep(STALL_S)
        servers.resume(0)
        checks = {
            "the lock takes the fast path": compat.path_of(lock).fast,
            "it has no second holder": not cache.lock("report").acquire(blocking=False),
            "its holder still owns it": lock.owned(),
        }
    print(f"django-redis, after a stall of {STALL_S} s: {checks}")
    return [f"django-redis: expected that {what}" for what, is_so in checks.items() if not is_so]


def main():
    known = {each.package: each for each in APPLICATIONS}
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(known))
    parser.add_argument("--inside", nargs=3, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if unknown := set(args.names) - known.keys():
        parser.error(f"unknown application: {', '.join(sorted(unknown))}")
    if args.inside:
        folder, side, is_apart = args.inside
        if is_apart == "yes":
            raise_loopback()
        return run_tests(known[args.names[0]], Path(folder), side)
    sys.stdout.reconfigure(line_buffering=True)
    wrong = [f"{name}: {what}" for name in args.names or known for what in compare(known[name])]
    if "django-redis" in (args.names or known):
        wrong += stall_django_redis()
    return "\n".join(wrong) or 0


if __name__ == "__main__":
    sys.exit(main())
