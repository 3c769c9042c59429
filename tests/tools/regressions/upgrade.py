"""Upgrades as a user does, in the clone that built the earlier release, and then rolls back."""

import os
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path, PurePosixPath

from builds import ROOT, commit_of

PIP_WHEEL = ("-m", "pip", "wheel", "-qq", "--no-deps", "--no-build-isolation", ".", "-w")
# Builds a wheel with an empty file for each extension module, which shows its files in seconds.
UNCOMPILED = """
import pathlib, sys
from setuptools import build_meta
from setuptools.command.build_ext import build_ext

def touch(self):
    for extension in self.extensions:
        path = pathlib.Path(self.get_ext_fullpath(extension.name))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()

build_ext.run = touch
build_meta.build_wheel(sys.argv[1])
"""


def run(*command, cwd, **env):
    """Return a command's output if it fails, or else ""."""
    done = subprocess.run(command, cwd=cwd, env=os.environ | env, capture_output=True, text=True)
    return f"{done.stdout}{done.stderr}status {done.returncode}" if done.returncode else ""


def wheel_of(commit, clone, folder, *how):
    """Check out a commit, build its wheel with these arguments of Python, and return its path."""
    failure = run("git", "checkout", "-q", commit, cwd=clone)
    # Optimisation changes no file's name, and would double the time.
    if failure := failure or run(sys.executable, *how, folder, cwd=clone, REDLOCK_DEBUG="1"):
        sys.exit(f"{failure[-4000:]}\nthe build of {commit} failed")
    return next(folder.glob("*.whl"))


def files_of(wheel):
    """Map each file of the package to its checksum, or to None if it is compiled."""
    with zipfile.ZipFile(wheel) as archive:
        files = [each for each in archive.infolist() if each.filename.startswith("redlock_fast/")]
    return {each.filename: None if each.filename.endswith(".so") else each.CRC for each in files}


def differences(what, wheel, clean):
    names = sorted({name for name, _ in files_of(wheel).items() ^ files_of(clean).items()})
    text = f"{what} differs from a clean build in {len(names)} files: {', '.join(names[:5])}"
    return [text] if names else []


def failed_imports(wheel, folder):
    """Import each public module of a wheel in a process of its own, and describe the failures."""
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder)
    paths = [PurePosixPath(name) for name in files_of(wheel) if name.endswith(".py")]
    names = [".".join(path.with_suffix("").parts).removesuffix(".__init__") for path in paths]
    # With -c, the current folder comes before the installed package.
    public = [name for name in names if "._" not in name]
    errors = {name: run(sys.executable, "-c", f"import {name}", cwd=folder) for name in public}
    return [f"import {name}: {error[-300:]}" for name, error in errors.items() if error]


def problems(old, new):
    """Describe what goes wrong between two commits. For a tree, its HEAD counts."""
    old, new = commit_of(old), commit_of(new)
    print(f"upgrading from {old} to {new} in one clone, which takes a few minutes", flush=True)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        used, fresh = folder / "used", folder / "fresh"
        for clone in used, fresh:
            subprocess.run(["git", "clone", "-q", "--shared", "-n", ROOT, clone], check=True)
        first = wheel_of(old, used, folder / "first", *PIP_WHEEL)
        upgraded = wheel_of(new, used, folder / "upgraded", *PIP_WHEEL)
        rolled_back = wheel_of(old, used, folder / "rolled back", "-c", UNCOMPILED)
        clean = wheel_of(new, fresh, folder / "clean", "-c", UNCOMPILED)
        return [
            *differences("the upgrade", upgraded, clean),
            *failed_imports(upgraded, folder / "installed"),
            *differences("the rollback", rolled_back, first),
        ]
