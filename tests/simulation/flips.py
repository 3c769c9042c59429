"""Negate comparisons drawn at random, and count how many the quick tests detect: `make mutants`.

A flip turns `<` into `>=`, `==` into `!=`, `is` into `is not`, `in` into `not in`, and the reverse.
A chain such as `a < b < c` is negated as a whole. A test detects a flip if it fails, hangs or
crashes when run alone with only that flip, and passes without it.

This edits the sources, so run it in a copy of the tree, as `make mutants` does. All flips go into
one build, where the environment turns them on. To try a test on flip 17 afterwards, run this in the
copy: `FLIPS='<17>' PYTHONPATH=src python -m pytest TEST`. The score is a measurement, so survivors
do not change the exit status.
"""

import argparse
import os
import re
import resource
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import randrange

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from simulation import comparisons
from simulation.mutants import ROOT, SOURCES, build

# Each flip first runs alone, on the cheap tests that are most likely to detect it.
NEAREST = {
    "_locking": ["tests/unit/locking", "tests/simulation/test_simulation.py"],
    "_protocol": ["tests/unit/protocol"],
}
# Those that are left share one run of all quick tests, in this order.
FOLDERS = (
    "unit",
    "simulation",
    "integration/*/",
    "integration/test_*.py",
    "compat",
    "cli",
    "project",
)
TEST_LIMIT_S = 20
HANG_LIMIT_S = 50
SILENCE_LIMIT_S = 120  # for a hang outside a test, where the suite's own limit does not apply
MEMORY_LIMIT = 4 << 30  # a flipped loop may allocate forever

NAME = "<{}>".format  # of a flip, in the variable FLIPS
# Plain C, so that a switch needs no GIL and leaves an atomic section atomic.
SWITCH_PXD = '''
cdef extern from *:
    """
    #include <stdlib.h>
    #include <string.h>
    static const char *rl_flips = "";
    __attribute__((constructor)) static void rl_read_flips(void)
    {
        if (getenv("FLIPS")) rl_flips = strdup(getenv("FLIPS"));
    }
    #define rl_flipped(name) (strstr(rl_flips, name) != NULL)
    """
    bint rl_flipped(const char* name) noexcept nogil
'''
# Some tests also load a compiled module's source as plain Python.
IMPORT_IN_PY = """
import cython
if cython.compiled:
    from cython.cimports.flip_switch import rl_flipped
else:
    globals()["rl_flipped"] = lambda name: name.decode() in __import__("os").getenv("FLIPS", "")
"""


def plant(drawn):
    """Put each comparison behind a switch, which is named after its place in `drawn`."""
    (SOURCES.parent / "flip_switch.pxd").write_text(SWITCH_PXD)
    for file in {each.file for each in drawn}:
        path = SOURCES / file
        switch, cimport = 'rl_flipped(b"{}")', "from flip_switch cimport rl_flipped\n"
        if path.suffix == ".py" and path.with_suffix(".pxd").exists():
            cimport = IMPORT_IN_PY
        elif path.suffix == ".py":
            switch, cimport = '("{}" in __import__("os").getenv("FLIPS", ""))', ""
        switches = {
            each: switch.format(NAME(n)) for n, each in enumerate(drawn) if each.file == file
        }
        path.write_text(comparisons.with_switches(path.read_text(), switches) + cimport)


class Search:
    """Runs tests with flips turned on, and records which of them are detected."""

    def __init__(self, drawn):
        self.drawn = drawn
        self.detected = set()
        self.interrupted = threading.Event()

    def describe(self, flip):
        comparison = self.drawn[flip]
        return f"{NAME(flip)} {comparison.file}:{comparison.line} `{comparison.text}`"

    def wait(self, process, begun):
        """Wait until pytest exits or stops making progress, and kill what is left of it."""
        started = time.time()
        while process.poll() is None and not self.interrupted.wait(0.2):
            if time.time() > max(started, os.path.getmtime(begun)) + SILENCE_LIMIT_S:
                break
        # Once pytest and its forks are gone, the reapers of `LocalMasters` end the servers.
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        if self.interrupted.is_set():
            raise KeyboardInterrupt

    def failure(self, tests, flips, begun=(), limit_s=TEST_LIMIT_S):
        """Run `tests`, but not those in `begun`, up to the first failure.

        Returns the reason of the failure or "", and the tests that this run began.
        """
        env = os.environ | {"PYTHONPATH": str(ROOT / "src"), "FLIPS": "".join(map(NAME, flips))}
        with tempfile.TemporaryDirectory() as folder, Path(folder, "output").open("wb") as output:
            file = Path(folder, "begun")
            file.write_text("".join(f"{test}\n" for test in begun))
            command = [sys.executable, "-m", "pytest", "-qx", "--tb=line", f"--limit={limit_s}"]
            command += ["-psimulation.resume", f"--begun={file}", *tests]
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": subprocess.DEVNULL}
            process = subprocess.Popen(
                command, cwd=ROOT, env=env, start_new_session=True, **streams
            )
            self.wait(process, file)
            new = file.read_text().splitlines()[len(begun) :]
            errors = re.findall(r"(?m)^E +(.{1,80})", Path(output.name).read_text(errors="replace"))
        if process.returncode in (0, 5):  # 5: no test was left to run
            return "", new
        return errors[0] if errors else f"exit status {process.returncode}", new

    def blame(self, tests, flips):
        """Find one of `flips` that fails `tests` on its own, and return whether there is one."""
        while len(flips) > 1:
            flips = flips[::2] if self.failure(tests, flips[::2])[0] else flips[1::2]
        # The flip gets more time than the run without it, so that a slow test is not a hang.
        reason, _ = self.failure(tests, flips, limit_s=HANG_LIMIT_S)
        if not reason or self.failure(tests, [])[0]:
            print(f"ignored, because no single flip explains its failure: {tests[0]}", flush=True)
            return False
        self.detected.add(flips[0])
        print(f"{self.describe(flips[0])}: {tests[0]} ({reason})", flush=True)
        return True

    def run(self, tests, flips):
        """Run `tests` until they have detected all `flips`, or none of them is left."""
        done = []
        while left := [flip for flip in flips if flip not in self.detected]:
            reason, begun = self.failure(tests, left, done)
            if not reason:
                return
            # If an import fails, no test begins.
            if self.blame(begun[-1:] or tests, left):
                done += begun[:-1]  # the last one may detect another flip too
            elif begun:
                done += begun
            else:
                sys.exit(f"{' '.join(tests)} cannot be run: {reason}")

    def run_all(self, jobs, processes):
        """Call `run` with the arguments of each job."""
        with ThreadPoolExecutor(processes) as pool:
            try:
                list(pool.map(lambda job: self.run(*job), jobs))
            except BaseException:
                self.interrupted.set()
                raise


def measure(drawn, processes):
    """Test the flips of the current build, and print the survivors and the score."""
    search, flips = Search(drawn), range(len(drawn))
    nearest = [NEAREST[each.file.partition("/")[0]] for each in drawn]
    search.run_all([(nearest[flip], [flip]) for flip in flips], processes)
    print(f"the nearest tests detect {len(search.detected)} of {len(drawn)}", flush=True)
    paths = [path for pattern in FOLDERS for path in sorted((ROOT / "tests").glob(pattern))]
    search.run_all([([str(path.relative_to(ROOT))], flips) for path in paths], processes)
    for flip in sorted(set(flips) - search.detected):
        print(f"{search.describe(flip)}: SURVIVES")
    print(f"the quick tests detect {len(search.detected)} of {len(drawn)}")


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=randrange(10**9))
    parser.add_argument("--count", type=int, default=60)
    parser.add_argument("--processes", type=int, default=2)
    args = parser.parse_args()
    found = comparisons.find_all(SOURCES)
    drawn = comparisons.draw(found, args.seed, args.count)
    print(f"seed {args.seed}: {len(drawn)} of {len(found):,} comparisons", flush=True)
    plant(drawn)
    build()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_LIMIT, MEMORY_LIMIT))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    measure(drawn, args.processes)


if __name__ == "__main__":
    main()
