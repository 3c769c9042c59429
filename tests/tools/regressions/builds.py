"""Builds earlier commits, and keeps them in build/commits."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]


def git(*arguments):
    done = subprocess.run(["git", "-C", ROOT, *arguments], capture_output=True)
    if done.returncode:
        sys.exit(f"git {' '.join(arguments)}: {done.stderr.decode().strip()}")
    return done.stdout


def commit_of(name):
    """Return the short hash of a revision, or of the HEAD of a tree."""
    where, revision = (Path(name).resolve(), "HEAD") if Path(name, "src").is_dir() else (ROOT, name)
    return git("-C", where, "rev-parse", "--verify", f"{revision}^{{commit}}").decode()[:12]


def build(revision):
    """Return the tree of a commit, built in place with this interpreter and its packages."""
    commit = commit_of(revision)
    tree = ROOT / "build" / "commits" / f"{commit}-{sys.implementation.cache_tag}"
    if not (tree / "built").exists():
        print(f"building {revision} in {tree}, which takes a few minutes", flush=True)
        shutil.rmtree(tree, ignore_errors=True)
        tree.mkdir(parents=True)
        subprocess.run(["tar", "-x", "-C", tree], input=git("archive", commit), check=True)
        # Drop build switches such as REDLOCK_DEBUG, because later runs reuse this build.
        plain = {k: v for k, v in os.environ.items() if not k.startswith("REDLOCK_")}
        command = [sys.executable, "setup.py", "-q", "build_ext", "--inplace"]
        subprocess.run(command, cwd=tree, env=plain, check=True)
        shutil.rmtree(tree / "build")
        (tree / "built").touch()
    return tree


def library_of(name):
    """Return the folder for PYTHONPATH that holds a commit's or a built tree's package."""
    library = (Path(name).resolve() if Path(name, "src").is_dir() else build(name)) / "src"
    # Check that Python imports the package from `library`. If it fell back to the installed
    # package, the old and the new side of the comparison could be the same build.
    done = subprocess.run(
        [sys.executable, "-c", "import redlock_fast as r; r.Redlock; print(r.__file__)"],
        env={**os.environ, "PYTHONPATH": str(library)},
        capture_output=True,
        text=True,
    )
    if not Path(done.stdout.strip()).is_relative_to(library):
        sys.exit(f"{name} is not built for this interpreter: {done.stdout}{done.stderr}")
    return library
