"""The build: its requirements and progress, the machine's CPU limits, and the C headers."""

import io
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
import time
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest
import setuptools

ROOT = Path(__file__).parents[2]
V1 = {"cpu,cpuacct/cpu.cfs_period_us": "100000"}
# Stands in for the compiler and the linker, which would take seconds for Cython's support code.
QUICK_COMPILER = """#!/bin/sh
while [ $# -gt 0 ]; do
    case $1 in -c) grep '#error planted' "$2" >&2 && exit 1 ;; -o) touch "$2" ;; esac
    shift
done
"""


@pytest.fixture
def setup_py(monkeypatch):
    """The globals of setup.py."""
    monkeypatch.setattr("setuptools.setup", lambda **_: None)
    return runpy.run_path(str(ROOT / "setup.py"))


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
    cpus, groups, files, expected, setup_py, tmp_path, monkeypatch
):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (files | {"proc/self/cgroup": groups}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(cpus), raising=False)
    assert setup_py["workers"](tmp_path) == expected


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


@pytest.fixture
def small_project(tmp_path):
    """A function that runs our setup.py on two small modules, and returns its lines of output."""
    package = tmp_path / "src/redlock_fast"
    package.mkdir(parents=True)
    shutil.copy(ROOT / "setup.py", tmp_path)
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "small"\nversion = "1"\n')
    compiler = tmp_path / "cc"
    compiler.write_text(QUICK_COMPILER)
    compiler.chmod(0o755)
    for name in ("__init__.py", "one.pxd", "one.pyx", "two.pxd", "two.pyx"):
        (package / name).touch()

    def build(**sources):
        for name, text in sources.items():
            (package / f"{name}.pyx").write_text(text)
        command = [sys.executable, "setup.py", "-q", "build_ext", "--inplace"]
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        env = os.environ | {"CC": str(compiler), "LDSHARED": str(compiler)}
        return subprocess.run(command, cwd=tmp_path, env=env, **options).stdout.splitlines()

    return build


@pytest.mark.extra
def test_a_build_counts_only_the_modules_that_it_compiles(small_project):
    first = small_project()
    assert "minutes" in first[0]
    assert first[-3:] == [f"C: compiled {n} of 3 modules" for n in (1, 2, 3)]
    # Timestamps may be compared in whole seconds.
    time.sleep(1)
    rebuild = ["Cython: translating 1 of 1 modules", "C: compiled 1 of 1 modules"]
    assert small_project(two="x = 2") == rebuild
    assert small_project() == []


@pytest.mark.extra
def test_a_failed_build_ends_with_its_error(small_project):
    assert small_project(two="x = (")[-1].startswith("error: Cython could not translate")
    lines = small_project(two='cdef extern from *:\n    "#error planted"\n')
    assert any("#error planted" in line for line in lines)
    assert lines[-1].startswith("error: ")


@pytest.mark.parametrize("is_terminal", [False, True])
def test_progress_is_one_line_on_a_terminal_and_a_few_in_a_log(is_terminal, setup_py, monkeypatch):
    output = io.StringIO()
    output.isatty = lambda: is_terminal
    monkeypatch.setattr(sys, "__stdout__", output)
    for count in range(1, 90):
        setup_py["show_progress"]("compiled", count, 89, lines=7)
    text = output.getvalue()
    assert (text.count("\n"), text.count("\r")) == ((1, 88) if is_terminal else (7, 0))
    assert text.endswith("compiled 89 of 89 modules\n")


@pytest.mark.parametrize(("macro", "expected"), [("-U__clang__", True), ("-D__clang__", False)])
def test_gcc_is_recognized_by_its_macros_under_any_name(macro, expected, setup_py, tmp_path):
    compiler = shlex.join(shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC")))
    program = tmp_path / ("cc" if expected else "gcc")
    program.write_text(f'#!/bin/sh\nexec {compiler} {macro} "$@"\n')
    program.chmod(0o755)
    command = setup_py["BuildExt"](setuptools.Distribution())
    command.compiler = SimpleNamespace(compiler_so=[program])
    assert command.is_gcc() is expected


def test_no_dependency_group_has_an_exact_version():
    """`uv add` of a clone resolves the groups together with the application's dependencies."""
    groups = tomllib.loads((ROOT / "pyproject.toml").read_text())["dependency-groups"]
    named = [each for group in groups.values() for each in group if isinstance(each, str)]
    assert [each for each in named if "==" in each.partition(";")[0]] == []
