"""The build: its requirements, the machine's CPU limits, and the C headers."""

import os
import re
import runpy
import shlex
import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
V1 = {"cpu,cpuacct/cpu.cfs_period_us": "100000"}


@pytest.mark.parametrize(
    ("cpus", "groups", "files", "expected"),
    [
        (64, "", {}, 8),
        (3, "0::/", {"cpu.max": "max 100000"}, 3),
        (64, "0::/", {"cpu.max": "150000 100000"}, 2),
        (64, "0::/a/b", {"a/cpu.max": "50000 100000", "a/b/cpu.max": "400000 100000"}, 1),
        (64, "2:cpu,cpuacct:/docker/a", V1 | {"cpu,cpuacct/cpu.cfs_quota_us": "200000"}, 2),
        (4, "2:cpu,cpuacct:/", V1 | {"cpu,cpuacct/cpu.cfs_quota_us": "-1"}, 4),
    ],
)
def test_the_number_of_build_workers_respects_cpu_affinity_and_cgroup_limits(
    cpus, groups, files, expected, tmp_path, monkeypatch
):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (files | {"proc/self/cgroup": groups}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(cpus), raising=False)
    monkeypatch.setattr("setuptools.setup", lambda **_: None)
    assert runpy.run_path(str(ROOT / "setup.py"))["workers"](tmp_path) == expected


def test_missing_headers_are_reported_in_one_sentence(tmp_path):
    program = (
        "import runpy, setuptools, distutils.sysconfig as config;"
        f"config.get_python_inc = lambda **_: {str(tmp_path)!r};"
        "runpy.run_path('setup.py')"
    )
    command = [sys.executable, "-c", program, "-q", "build", "--build-base", tmp_path]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 1
    (line,) = (done.stdout + done.stderr).splitlines()
    assert line.startswith("error: Python's C headers are missing")


def test_the_requirements_of_the_tests_include_those_of_the_build():
    """The tests above run setup.py, so test.txt must install the build tools.

    `pip install .` does not provide them: it installs them only in a temporary environment.
    """
    build, test = ((ROOT / "requirements" / name).read_text() for name in ("build.txt", "test.txt"))
    assert set(build.splitlines()) <= set(test.splitlines())


def test_users_build_with_the_minor_version_of_cython_that_the_tests_use():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    required = project["build-system"]["requires"]
    assert required == project["dependency-groups"]["build"]
    limits = re.search(r"Cython>=(\d+)\.(\d+)[.\d]*,<\1\.(\d+)", " ".join(required))
    assert limits
    assert int(limits[3]) == int(limits[2]) + 1


@pytest.mark.extra
@pytest.mark.parametrize("backend", ["-UREDLOCK_PORTABLE", "-DREDLOCK_PORTABLE"])
def test_our_c_headers_compile_without_a_warning(backend, tmp_path):
    """The build would show none: it turns warnings off, to save time on the generated C."""
    folder = ROOT / "src/redlock_fast/_platform/include"
    texts = {path.name: path.read_text() for path in sorted(folder.glob("*.h"))}
    included = re.findall(r'#include "(.+)"', "".join(texts.values()))
    names = ["Python.h", *(name for name in texts if name not in included)]
    (tmp_path / "all.c").write_text("".join(f'#include "{name}"\n' for name in names))
    command = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC"))
    command += ["-Wall", "-Wextra", "-Werror", "-O2", backend, "-I", folder]
    # gcc analyses the data flow only of functions that it emits. clang ignores this flag.
    command += ["-fkeep-inline-functions", "-Wno-ignored-optimization-argument"]
    command += ["-isystem", sysconfig.get_path("include"), "-c", "all.c"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
