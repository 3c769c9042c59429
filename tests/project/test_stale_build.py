"""The check that stops pytest on a stale build, tried on a miniature tree."""

import os
import shutil
import subprocess
import sys
import time
from importlib.machinery import EXTENSION_SUFFIXES

import pytest
from support.stale_build import ROOT, changed_sources, compiled_sources

COMPILED = [
    "engine.pyx",
    "engine.pxd",
    "client.py",
    "client.pxd",
    "overdue.pxi",
    "only_cimported.pxd",
    "_platform/include/system.h",
]
NOT_COMPILED = ["__init__.py", "engine.pyi", "errors.py"]
EXTENSIONS = [name + EXTENSION_SUFFIXES[0] for name in ("engine", "client")]
CLONED, BUILT, EDITED, REBUILT = -400, -300, -200, -100  # file mtimes, in seconds from now


def write(path, seconds):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    os.utime(path, (time.time() + seconds,) * 2)


@pytest.fixture
def root(tmp_path):
    return tmp_path.resolve() / "clone"


@pytest.fixture
def package(root):
    package = root / "src" / "redlock_fast"
    for name in COMPILED + NOT_COMPILED:
        write(package / name, CLONED)
    for name in EXTENSIONS:
        write(package / name, BUILT)
    return package


@pytest.mark.parametrize("name", COMPILED + NOT_COMPILED)
def test_an_edited_compiled_source_is_stale_until_the_next_build(root, package, name):
    write(package / name, EDITED)
    expected = [package / name] if name in COMPILED else []
    assert changed_sources(root, package, root / ".venv") == expected
    write(package / EXTENSIONS[0], REBUILT)
    assert changed_sources(root, package, root / ".venv") == []


def test_make_setup_marks_the_tree_and_its_copies_as_current_without_compiling(root, package):
    write(package / "not_included.pxi", EDITED)
    copy = root / "build" / "mutants"
    shutil.copytree(root / "src", copy / "src")
    for stamp, count in (BUILT, 1), (REBUILT, 0):
        write(root / ".venv" / "built", stamp)
        for tree in root, copy:
            assert len(changed_sources(tree, tree / "src/redlock_fast", root / ".venv")) == count


def test_a_source_stays_stale_after_a_build_of_another_tree_or_interpreter(root, package):
    write(package / "engine.pyx", EDITED)
    write(package / "engine.cpython-310-x86_64-linux-gnu.so", REBUILT)
    write(stamp := root.with_name("other") / ".venv" / "built", REBUILT)
    assert changed_sources(root, package, stamp.parent) == [package / "engine.pyx"]


def test_a_clone_that_was_never_built_is_not_stale(root, package):
    for name in EXTENSIONS:
        (package / name).unlink()
    assert changed_sources(root, package, root / ".venv") == []


@pytest.mark.parametrize("folder", [".venv/lib/site-packages", "build/platforms/packages/portable"])
def test_a_package_outside_src_is_not_stale(root, package, folder):
    write(package / "engine.pxd", EDITED)
    installed = shutil.copytree(package, root / folder / "redlock_fast")
    assert changed_sources(root, installed, root / ".venv") == []


def test_a_source_dated_in_the_future_is_not_stale(root, package):
    write(package / "engine.pyx", 3600)
    assert changed_sources(root, package, root / ".venv") == []


def test_the_makefile_and_the_stale_check_watch_the_same_sources():
    rule = "sources:\n\t@echo $(CYTHON_SOURCES)\n"
    command = ["make", "-s", "--no-print-directory", "-f", "Makefile", "-f", "-", "sources"]
    names = subprocess.check_output(command, input=rule, cwd=ROOT, text=True).split()
    assert {ROOT / name for name in names} == set(compiled_sources(ROOT / "src/redlock_fast"))


@pytest.mark.extra
def test_a_stale_build_stops_pytest_before_conftest_is_imported(root, package):
    write(package / "engine.pyx", EDITED)
    (root / "tests/support").mkdir(parents=True)
    for name in "pyproject.toml", "tests/support/stale_build.py":
        shutil.copy(ROOT / name, root / name)
    (root / "tests/conftest.py").write_text("from redlock_fast import a_new_name")
    env = os.environ | {"PYTHONPATH": str(package.parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q"], cwd=root, env=env, capture_output=True, text=True
    )
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "engine.pyx changed after the last build: run make setup" in done.stderr
