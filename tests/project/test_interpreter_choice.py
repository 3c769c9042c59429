"""`make` finds CPython 3.15 behind pyenv, although `.python-version` names 3.14."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PYENV = shutil.which("pyenv")

pytestmark = [pytest.mark.extra, pytest.mark.skipif(PYENV is None, reason="needs pyenv")]


def test_make_uses_the_only_version_of_a_pyenv(tmp_path):
    root, clone = tmp_path / "pyenv", tmp_path / "clone"
    program = root / "versions/3.15.0/bin/python3.15"
    program.parent.mkdir(parents=True)
    program.write_text(f'#!/bin/sh\necho "$@" >> {tmp_path}/calls\n')  # it accepts every call
    program.chmod(0o755)
    (clone / "src").mkdir(parents=True)
    for name in "Makefile", ".python-version":
        shutil.copy(ROOT / name, clone)
    folders = root / "shims", Path(PYENV).resolve().parent, os.defpath
    env = {"HOME": tmp_path, "PYENV_ROOT": root, "PATH": os.pathsep.join(map(str, folders))}
    subprocess.run(["pyenv", "rehash"], env=env, check=True)
    make = [shutil.which("make"), ".venv/bin/python", "PYTHON=python3.15"]
    subprocess.run(make, cwd=clone, env=env, check=True)
    assert "-m venv --clear .venv" in (tmp_path / "calls").read_text()
