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
import functools
import os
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
SILENCE_LIMIT_S = 120  # for a hang outside a test, where the suite's own limit does not apply
MEMORY_LIMIT = 4 << 30  # a flipped loop may allocate forever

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
        switch, cimport = 'rl_flipped(b"<{}>")', "from flip_switch cimport rl_flipped\n"
        if path.suffix == ".py" and path.with_suffix(".pxd").exists():
            cimport = IMPORT_IN_PY
        elif path.suffix == ".py":
            switch, cimport = '("<{}>" in __import__("os").getenv("FLIPS", ""))', ""
        switches = {each: switch.format(n) for n, each in enumerate(drawn) if each.file == file}
        path.write_text(comparisons.with_switches(path.read_text(), switches) + cimport)


class Search:
    """Runs tests with flips turned on, and records the test that detects each flip."""

    def __init__(self, drawn):
        self.drawn = drawn
        self.detected = {}
        self.passes_unflipped = functools.cache(lambda *tests: self.passes(tests, []))
        self.interrupted = threading.Event()

    def describe(self, flip):
        comparison = self.drawn[flip]
        return f"<{flip}> {comparison.file}:{comparison.line} `{comparison.text}`"

    def pytest(self, tests, flips, begun):
        """Run those `tests` that the file `begun` does not list, and return whether all pass."""
        command = [sys.executable, "-m", "pytest", "-qx", "--tb=no", f"--limit={TEST_LIMIT_S}"]
        command += ["-psimulation.resume", f"--begun={begun}", *tests]
        env = os.environ | {"PYTHONPATH": str(ROOT / "src")}
        env["FLIPS"] = "".join(f"<{flip}>" for flip in flips)
        began, silent = (
            time.time(),
            dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.DEVNULL),
        )
        with subprocess.Popen(command, cwd=ROOT, env=env, start_new_session=True, **silent) as run:
            while run.poll() is None and not self.interrupted.wait(0.2):
                if time.time() > max(began, os.path.getmtime(begun)) + SILENCE_LIMIT_S:
                    break
            # Once pytest and its forks are gone, the reapers of `LocalMasters` end the servers.
            with suppress(ProcessLookupError):
                os.killpg(run.pid, signal.SIGKILL)
        if self.interrupted.is_set():
            raise KeyboardInterrupt
        return run.returncode in (0, 5)  # 5: no test was left to run

    def passes(self, tests, flips):
        with tempfile.NamedTemporaryFile() as begun:
            return self.pytest(tests, flips, begun.name)

    def culprits(self, tests, flips):
        """Return those of `flips` that fail `tests` on their own, found by bisection."""
        if self.passes(tests, flips):
            return []
        if len(flips) == 1:
            return flips
        return self.culprits(tests, flips[::2]) + self.culprits(tests, flips[1::2])

    def run(self, tests, flips):
        """Run `tests` until they have detected all `flips`, or none of them is left."""
        with tempfile.NamedTemporaryFile("r") as begun:
            while left := [flip for flip in flips if flip not in self.detected]:
                if self.pytest(tests, left, begun.name):
                    return
                last = begun.read().splitlines()[-1:]
                suspect = last or tests  # no test begins if an import fails
                found = self.culprits(suspect, left) if self.passes_unflipped(*suspect) else []
                for flip in found:
                    self.detected[flip] = suspect[0]
                    print(f"{self.describe(flip)}: {suspect[0]}", flush=True)
                if not found:
                    print(f"no single flip explains the failure of {suspect[0]}", flush=True)
                    if not last:
                        sys.exit(f"{' '.join(tests)} cannot be run")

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
    for flip in sorted(flips - search.detected.keys()):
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
