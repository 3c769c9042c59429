"""Make small changes to the sources, and count how many the quick tests detect: `make mutants`.

`changes` says which changes there are. This draws some at random, or with `--core` takes all of the
code that decides who holds a lock. Each becomes a *flip*: a change behind a switch. A test detects
a flip if it fails, hangs or crashes when run alone with only that flip, and passes without it.
Changes that are listed in harmless.toml are left out.

This edits the sources, so run it in a copy of the tree, as `make mutants` does. All flips go into
one build, where the environment turns them on. To try a test on flip 17 afterwards, run this in the
copy: `FLIPS='<17>' PYTHONPATH=src python -m pytest TEST`. The score of a draw is a measurement, so
only a survivor of `--core` gives exit status 1.
"""

import argparse
import json
import math
import os
import resource
import signal
import sys
import threading
import time
import tomllib
from bisect import bisect
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from random import randrange

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from simulation import changes
from simulation.forked_runs import Collected
from simulation.mutants import ROOT, SOURCES, build

HARMLESS = tomllib.loads(Path(__file__).with_name("harmless.toml").read_text())
# A flip of a script needs a new pytest process, so each first runs alone, on these cheap tests.
SCRIPT_TESTS = "tests/unit/protocol/scripts/test_script_safety.py"
# These pin a script's text or hash, so they would fail whatever the change does.
PINS = "tests/unit/protocol/scripts/test_scripts.py"
# So many changes of the code break nearly every test that these tests take them in small groups.
FIRST_TESTS = "tests/unit/locking"
GROUP = 12
# The flips that are left share their runs of the quick tests, in this order. One of them can hide
# the effect of another, so those of one line never share a run, and the core gets a second pass.
FOLDERS = (
    "unit/locking",
    "unit/protocol",
    "simulation",
    "unit/api",
    "unit/config",
    "integration/*/",
    "integration/test_*.py",
    "compat",
    "cli",
    "project",
)
# The limits for one test, in seconds. The first tests use no real servers, and never wait.
FIRST_LIMIT_S = 4
TEST_LIMIT_S = 20
HANG_FACTOR = 4  # a test hangs if it takes this many times as long as without a flip, plus 1 s
MEMORY_LIMIT = 4 << 30  # a flipped loop may allocate forever

NAME = "<{}>".format  # of a flip, in the variable FLIPS
# Plain C, so that a switch needs no GIL and leaves an atomic section atomic.
SWITCH_PXD = '''
cdef extern from *:
    """
    #include <pthread.h>
    #include <stdlib.h>
    #include <string.h>
    static const char *rl_flips = "";
    static void rl_read_flips(void)
    {
        if (getenv("FLIPS")) rl_flips = strdup(getenv("FLIPS"));
    }
    __attribute__((constructor)) static void rl_init_flips(void)
    {
        rl_read_flips();
        pthread_atfork(NULL, NULL, rl_read_flips);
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
# A script is sent with the text of one choice, so the switches leave no trace in it.
SWITCH_IN_LOADER = r"""
def _read(path, read=_read, flips=__import__("os").getenv("FLIPS", "")):
    choose = lambda switch: switch[2] if switch[1] in flips else switch[3]
    return re.sub(r"@(<\d+>)(.*?)@(.*?)@", choose, read(path))
"""


def plant(chosen):
    """Put each change behind a switch, which is named after its place in `chosen`."""
    (SOURCES.parent / "flip_switch.pxd").write_text(SWITCH_PXD)
    for file in {each.file for each in chosen}:
        path = SOURCES / file
        switch, cimport = 'rl_flipped(b"{}")', "from flip_switch cimport rl_flipped\n"
        if path.suffix == ".lua":
            switch, cimport = "{}", ""
        elif path.suffix == ".py" and path.with_suffix(".pxd").exists():
            cimport = IMPORT_IN_PY
        elif path.suffix == ".py":
            switch, cimport = '("{}" in __import__("os").getenv("FLIPS", ""))', ""
        switches = {
            each: switch.format(NAME(n)) for n, each in enumerate(chosen) if each.file == file
        }
        path.write_text(changes.with_switches(path.read_text(), switches) + cimport)
    with (SOURCES / "_protocol/scripts/loader.py").open("a") as loader:
        loader.write(SWITCH_IN_LOADER)


class Folder:
    """The quick tests of one path, which can be run with any flips."""

    def __init__(self, path, chosen):
        self.path = path
        self.chosen = chosen
        self.limit_s = FIRST_LIMIT_S if path == FIRST_TESTS else TEST_LIMIT_S
        self.unchanged = self._collect([])
        self.scripts, self.changed = [], None
        self.tests = self.unchanged.tests
        if not self.tests:
            print(f"ignored, because no quick test was collected: {path}", flush=True)

    def _collect(self, scripts):
        env = os.environ | {"PYTHONPATH": str(ROOT / "src")} | variables(scripts)
        return Collected([f"--deselect={PINS}", self.path], cwd=ROOT, env=env)

    def _process_for(self, flips):
        """Scripts are read at import, so their flips need a process of their own."""
        scripts = [flip for flip in flips if self.chosen[flip].file.endswith(".lua")]
        if scripts and scripts != self.scripts:
            if self.changed:
                self.changed.close()
            self.scripts, self.changed = scripts, self._collect(scripts)
        return self.changed if scripts else self.unchanged

    def failure(self, tests, flips, limit_s=None):
        """Run `tests` up to the first failure. Returns its reason or "", and the tests begun."""
        process = self._process_for(flips)
        if not process.tests:
            return "cannot be collected", tests[:1]
        return process.run(tests, variables(flips), limit_s or self.limit_s)

    def close(self):
        for process in filter(None, [self.unchanged, self.changed]):
            process.close()


def variables(flips):
    return {"FLIPS": "".join(map(NAME, flips))}


class Search:
    """Runs tests with flips turned on, and records which of them are detected.

    Attributes:
        detected: the test that has detected a flip, by flip.
        journal: a file that keeps those, so that an interrupted run can go on.
        seconds: how long a test takes without any flip, by test; None if it fails.
    """

    def __init__(self, chosen, journal):
        self.chosen = chosen
        self.journal = journal
        rows = map(json.loads, journal.read_text().splitlines()) if journal.exists() else ()
        known = {(file, what): test for file, what, test in rows}
        keys = enumerate((each.file, each.what) for each in chosen)
        self.detected = {flip: known[key] for flip, key in keys if key in known}
        self.seconds = {}
        self.interrupted = threading.Event()

    def describe(self, flip):
        change = self.chosen[flip]
        return f"{NAME(flip)} {change.file}:{change.line} `{change.what}`"

    def blame(self, folder, test, flips):
        """Return one of `flips` without which `test` would pass, or None if it fails anyway.

        If that flip also fails the test on its own, it is recorded as detected.
        """

        def fails(count):
            return bool(folder.failure([test], flips[:count], limit_s)[0])

        if test not in self.seconds:
            began = time.monotonic()
            is_sound = not folder.failure([test], [])[0]
            self.seconds[test] = time.monotonic() - began if is_sound else None
        if self.seconds[test] is None:
            print(f"ignored, because it fails without a flip: {test}", flush=True)
            return None
        limit_s = 1 + HANG_FACTOR * self.seconds[test]
        # The shortest start of the list that fails the test ends with such a flip.
        flip = flips[bisect(range(1, len(flips)), False, key=fails)]
        if reason := folder.failure([test], [flip], 3 * limit_s)[0]:  # ample, for a busy machine
            self.detected[flip] = test
            with self.journal.open("a") as file:
                print(json.dumps([self.chosen[flip].file, self.chosen[flip].what, test]), file=file)
            print(f"{self.describe(flip)}: {test} ({reason})", flush=True)
        return flip

    def run(self, folder, tests, flips):
        """Run `tests` until they have detected all `flips`, or none of them is left."""
        blamed = {}  # with the tests that were left
        while tests and (left := sorted({*flips} - self.detected.keys() - blamed.keys())):
            if self.interrupted.is_set():
                raise KeyboardInterrupt
            reason, begun = folder.failure(tests, left)
            if not reason or not begun:
                break
            flip = self.blame(folder, begun[-1], left)
            if flip is None or len(left) == 1:
                tests = tests[len(begun) :]
            else:  # the test may detect another flip too
                tests = blamed[flip] = tests[len(begun) - 1 :]
        # These failed a test only along with others, as two checks do that stand in for each other.
        if later := [flip for flip in blamed if flip not in self.detected]:
            self.run(folder, blamed[later[0]], later)

    def run_in_groups(self, path, flips, size):
        """Run the tests of `path` with up to `size` of the undetected flips at a time."""
        flips = [flip for flip in flips if flip not in self.detected]
        if not flips:
            return
        # The changes of one line follow each other, so this many groups keep them all apart.
        lines = Counter((self.chosen[flip].file, self.chosen[flip].line) for flip in flips)
        groups = max(math.ceil(len(flips) / size), *lines.values())
        with closing(Folder(path, self.chosen)) as folder:
            for first in range(groups):
                # A test that has detected one flip is likely to detect the next.
                proven = Counter([*self.detected.values()])
                tests = [test for test in folder.tests if self.seconds.get(test, 0) is not None]
                tests.sort(key=proven.__getitem__, reverse=True)
                # Neighbours are kept apart, because they often hide each other's effect.
                self.run(folder, tests, flips[first::groups])

    def run_all(self, jobs, processes):
        """Call `run_in_groups` with the arguments in each job."""
        with ThreadPoolExecutor(processes) as pool:
            try:
                list(pool.map(lambda job: self.run_in_groups(*job), jobs))
            except BaseException:
                self.interrupted.set()
                raise


def measure(chosen, journal, processes, passes):
    """Test the flips of the current build. Print the survivors and the score, and return those."""
    search = Search(chosen, journal)
    if search.detected:
        print(f"{len(search.detected)} are already detected, says {journal}", flush=True)
    flips = [n for n, each in enumerate(chosen) if each.what not in HARMLESS.get(each.file, ())]
    scripts = [flip for flip in flips if chosen[flip].file.endswith(".lua")]
    code = [flip for flip in flips if flip not in scripts]
    found = [path for pattern in FOLDERS for path in sorted((ROOT / "tests").glob(pattern))]
    paths = [str(path.relative_to(ROOT)) for path in found if path.name != "__pycache__"]
    search.run_all([(SCRIPT_TESTS, scripts, 1), (FIRST_TESTS, code, GROUP)], processes)
    for each in (code, scripts) * passes:
        search.run_all([(path, each, len(each)) for path in paths], processes)
    survivors = [flip for flip in flips if flip not in search.detected]
    for flip in survivors:
        print(f"{search.describe(flip)}: SURVIVES")
    print(
        f"of {len(chosen)}, the quick tests detect {len(flips) - len(survivors)}, "
        f"{len(chosen) - len(flips)} are listed as harmless, and {len(survivors)} survive"
    )
    return survivors


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=randrange(10**9))
    parser.add_argument("--count", type=int, default=60)
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument(
        "--core",
        type=Path,
        metavar="JOURNAL",
        help="take the whole core, and skip what this file has as detected; it is deleted once "
        "no survivor is left",
    )
    args = parser.parse_args()
    found = changes.find_all(SOURCES)
    if args.core:
        chosen, title = list(filter(changes.is_core, found)), "the core"
    else:
        chosen, title = changes.draw(found, args.seed, args.count), f"seed {args.seed}"
    print(f"{title}: {len(chosen)} of {len(found):,} changes", flush=True)
    plant(chosen)
    build()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_LIMIT, MEMORY_LIMIT))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    journal = args.core or ROOT / "detected.jsonl"
    if measure(chosen, journal, args.processes, passes=2 if args.core else 1) and args.core:
        return 1
    journal.unlink(missing_ok=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
