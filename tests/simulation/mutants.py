"""Plant bugs one at a time, and check that the simulator or a test finds each: `make mutants`.

This edits the sources, so run it in a copy of the tree, as `make mutants` does. Arguments select
the bugs whose names contain them. An undetected bug means that a test is missing, and gives exit
status 1.
"""

import os
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent.parent
sys.path.insert(0, str(ROOT / "tests"))

from simulation.planted_bugs import MUTANTS  # noqa: E402

SOURCES = ROOT / "src/redlock_fast"
STEPS = 2_000_000  # the most simulator steps to spend on one bug


def python(*args):
    env = os.environ | {"PYTHONPATH": str(ROOT / "src")}
    command = [sys.executable, "-B", *args]
    return subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)


def build():
    done = python("setup.py", "-q", "build_ext", "--inplace")
    if done.returncode:
        sys.exit(done.stderr)


def module_of(source):
    """Return the .pyx file that includes `source`, or `source` itself if none does."""
    line = f'include "{source.name}"'
    return next((path for path in source.parent.glob("*.pyx") if line in path.read_text()), source)


@contextmanager
def planted(mutant):
    """Build one module with the bug. On exit, restore its source and binaries without a rebuild."""
    source = SOURCES / mutant.file
    pattern = str(module_of(source).relative_to(SOURCES).with_suffix(".*"))
    paths = [source, *SOURCES.glob(pattern), *(ROOT / "build").rglob(pattern)]
    saved = [(path, path.read_bytes(), path.stat()) for path in paths]
    try:
        source.write_text(source.read_text().replace(mutant.old, mutant.new))
        build()
        yield
    finally:
        for path, content, stat in saved:
            path.write_bytes(content)
            os.utime(path, ns=(stat.st_atime_ns, stat.st_mtime_ns))


def catch(mutant):
    """Return the test or simulator run that fails only with this bug, or None if none fails."""
    is_test = "::" in mutant.finder
    with planted(mutant):
        if is_test:
            command = ["-m", "pytest", "-qx", "-m", "not slow", f"tests/{mutant.finder}"]
            done = python(*command)
        else:
            command = ["tests/simulation/run.py", mutant.finder]
            done = python(*command, "--first=0", f"--steps={STEPS}", "--failures=1", "--brief")
    if done.returncode == 0:
        return None
    if done.returncode != 1 or len(done.stdout.splitlines()) < 2:
        sys.exit(f"{mutant.finder} does not run:\n{done.stdout}{done.stderr}")
    found = mutant.finder
    if not is_test:
        found = done.stdout.splitlines()[-1]
        command += found.partition(":")[0].split()[1:]  # --seed N
    if python(*command).returncode:
        sys.exit(f"this fails without a planted bug too: {found}")
    return found


def main():
    words = sys.argv[1:] or [""]
    chosen = [mutant for mutant in MUTANTS if any(word in mutant.what for word in words)]
    if not chosen:
        sys.exit(f"no planted bug has such a name: {', '.join(words)}")
    build()
    survivors = 0
    for number, mutant in enumerate(chosen, 1):
        began = time.monotonic()
        found = catch(mutant)
        survivors += found is None
        outcome = f"{found or 'SURVIVES'} ({time.monotonic() - began:.0f} s)"
        print(f"{number:2}/{len(chosen)} {mutant.what}: {outcome}", flush=True)
    return int(survivors > 0)


if __name__ == "__main__":
    sys.exit(main())
