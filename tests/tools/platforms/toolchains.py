"""Interpreters and dependencies of other platforms, fetched or built once into a cache folder."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
CACHE = Path(os.environ.get("REDLOCK_PLATFORMS_CACHE") or ROOT / "build" / "platforms").resolve()
PIP_INSTALL = ("-m", "pip", "install", "-qq", "--disable-pip-version-check", "--no-compile")
PINS = ROOT / "requirements" / "test.txt"


class Missing(Exception):
    """This machine lacks a program."""


class Failed(Exception):
    """A command failed. The message is its output."""


def run(*command, cwd=ROOT, check=True, **env):
    """Run a command to its end, and return its output."""
    done = subprocess.run(
        command,
        cwd=cwd,
        env={**os.environ, **env},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        timeout=3600,
        check=False,
    )
    if check and done.returncode:
        raise Failed(f"{done.stdout}\nstatus {done.returncode}: {' '.join(map(str, command))}")
    return done.stdout


def need(program, remedy):
    if not shutil.which(program):
        raise Missing(f"needs {program} ({remedy})")
    return program


def conda(name, *arguments):
    """The prefix of an environment from conda-forge."""
    prefix = CACHE / name
    if not any(prefix.glob("conda-meta/python-3*.json")):
        need("micromamba", "see mamba.readthedocs.io")
        run("micromamba", "create", "-q", "-y", "-p", prefix, "-c", "conda-forge", *arguments)
    return prefix


def foreign_python(platform):
    return conda(platform, "--platform", platform, "python=3.12")


def dependencies(tag, version):
    """A folder with the client's dependencies for this wheel tag."""
    folder = CACHE / f"dependencies-{tag}"
    if not folder.exists():
        target = ("--target", folder, "--platform", tag, "--python-version", version)
        wheels = ("--only-binary=:all:", "hiredis", "redis", "async-timeout")
        run(sys.executable, *PIP_INSTALL, "-c", PINS.as_uri(), *target, *wheels)
    return folder


def musl_python():
    """The build tree of Debian 12's CPython 3.11, compiled against musl. It has no `ssl`."""
    tree = CACHE / "musl-python"
    if (tree / "built").exists():
        return tree
    if not (tree / "Makefile").exists():
        tree.mkdir(parents=True, exist_ok=True)
        run("tar", "xf", debian_source("python3.11"), "--strip-components=1", cwd=tree)
        # Both would find the headers and libraries of glibc.
        run("sed", "-i", r"s/MULTIARCH=$($CC --print-multiarch.*/MULTIARCH=/", tree / "configure")
        run("sed", "-i", "/self.add_multiarch_paths()/d", tree / "setup.py")
        settings = ("CC=musl-gcc", "OPT=-O0 -DNDEBUG -fwrapv", "--with-pkg-config=no")
        run("./configure", *settings, "--without-ensurepip", "--disable-test-modules", cwd=tree)
    run("make", cwd=tree)
    (tree / "built").touch()
    return tree


def debian_source(package):
    """Download a source archive with private apt lists, so that the system's stay as they are."""
    need("apt-get", "run this on Debian")
    folder = CACHE / "apt"
    (folder / "lists" / "partial").mkdir(parents=True, exist_ok=True)
    known = run("apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)").split()
    mirrors = [uri for uri in known if uri.rstrip("/").endswith("/debian")]
    if not mirrors:
        raise Missing("needs a Debian mirror in apt's configuration")
    (folder / "sources.list").write_text(f"deb-src {mirrors[0]} bookworm main\n")
    apt = (
        "apt-get",
        f"-oDir::Etc::SourceList={folder}/sources.list",
        "-oDir::Etc::SourceParts=-",
        f"-oDir::State::Lists={folder}/lists",
        f"-oDir::Cache={folder}",
    )
    run(*apt, "update")
    run(*apt, "source", "--download-only", package, cwd=folder)
    return next(folder.glob(f"{package}_*.orig.tar.?z"))
