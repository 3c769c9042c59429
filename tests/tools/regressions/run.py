"""List what works in an earlier commit and fails in this tree.

    python tests/tools/regressions/run.py v0.4.0          five minutes, after a build that is kept
    python tests/tools/regressions/run.py ../old --new ../new          trees that are built in place
    python tests/tools/regressions/run.py v0.4.0 'short_*/silence@*'   only these cases of the sweep

Both builds get this tree's tests: the generated calls of `tools/ordinary`, and a sample of the
sweep. The sample begins with each operation after each fault of an idle connection, and leaves out
the heavy loads. A failed call counts here even if the sweep would excuse it. A case runs on the old
build only if it fails on the new one, and a difference is repeated on both.

Exit status 1 if there is a regression. A difference that comes only in some repetitions is listed
as intermittent, but two holders, a hang or a crash count even once.
"""

import argparse
import json
import math
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

sys.path.insert(1, str(Path(__file__).parents[1] / "sweep"))
sys.path.insert(2, str(Path(__file__).parents[2]))

import judge
from builds import ROOT, library_of
from cases import HEAVY, HOLDS, named, singles, spread
from trial import Stage, Trial, run_each

CALLS = ROOT / "tests/tools/ordinary/run.py"
OUTCOMES = ("work", "work in neither", "intermittent", "regressed")
RUNS = 4  # of a case that differs, on each build
LAST_CASE_S = 20  # no case starts with less time left


def run_calls(library, long):
    """Return "ok" or a failure for each generated call, by its name."""
    with tempfile.TemporaryDirectory() as folder:
        results = Path(folder, "results.json")
        done = subprocess.run(
            [sys.executable, CALLS, "--json", results, *["--long"] * long],
            env={**os.environ, "PYTHONPATH": str(library)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        calls = json.loads(results.read_text()) if results.exists() else {}
    if done.returncode not in (0, 1) or "ok" not in calls.values():
        sys.exit(f"{done.stdout[-4000:]}\nthe calls on {library} ended with {done.returncode}")
    return calls


def is_basic(case):
    servers = "three_far" if case.operation in HOLDS else "one"
    setting = (case.state, case.load, case.servers, case.faults[0][1])
    return setting == ("warm", "alone", servers, "idle") and case.caller in ("threads", "asyncio")


def sample(cases, seed):
    """Return one basic case for each operation and fault, and an iterator over all the others."""
    chosen = {}
    for case in spread([case for case in cases if is_basic(case)], seed):
        chosen.setdefault((case.operation, case.faults), case)
    basic = set(chosen.values())
    others = [case for case in cases if case.load not in HEAVY and case not in basic]
    return list(chosen.values()), spread(others, seed)


def problems(stage, case, library):
    """Run a case. Return a description of each kind of problem, excused or not."""
    trial = Trial(stage, case, library=library)
    failures = judge.failures(trial)
    # Whether a fault meets the calls of other roles depends on how long the subject's took.
    comparable = failures.keys() & {"subject", "bystander", "key-left"}
    return {kind: failures[kind] for kind in sorted(comparable)} | judge.verdicts(trial)


class Comparison:
    def __init__(self, old, new):
        self.old, self.new = old, new
        self.counts = {"calls": Counter(), "sweep": Counter()}
        self._lock = threading.Lock()

    def compare_calls(self, long):
        def run_both():
            with ThreadPoolExecutor(2) as pool:
                return list(pool.map(run_calls, [self.old, self.new], [long, long]))

        def differences(old, new):
            worse = [name for name in old if old[name] == "ok" != new.get(name)]
            return {name: new.get(name, "this call is no longer generated") for name in worse}

        old, new = run_both()
        first = differences(old, new)
        again = differences(*run_both()) if first else {}
        worse = first | again
        for name in new | worse:
            if name in worse:
                outcome = "regressed" if name in first and name in again else "intermittent"
                self.record("calls", name, outcome, [worse[name]])
            else:
                self.record("calls", name, "work" if new[name] == "ok" else "work in neither")

    def compare_case(self, stage, case):
        texts = problems(stage, case, self.new)
        if not texts:
            return self.record("sweep", case, "work")
        new, old = Counter(list(texts)), Counter(list(problems(stage, case, self.old)))
        if new <= old:
            return self.record("sweep", case, "work in neither")
        for _ in range(RUNS - 1):
            texts |= (again := problems(stage, case, self.new))
            new.update(list(again))
            old.update(list(problems(stage, case, self.old)))
        worse = new - old
        # One run of all may go the other way, as on a machine that stalls.
        is_clear = any(n >= (1 if k in judge.CERTAIN else RUNS - 1) for k, n in worse.items())
        outcome = "regressed" if is_clear else "intermittent" if worse else "work in neither"
        kinds = {texts[kind]: kind for kind in worse}  # a failed call may be a verdict too
        lines = [f"in {new[k]} of {RUNS} runs (old: {old[k]}): {text}" for text, k in kinds.items()]
        return self.record("sweep", case, outcome, lines)

    def record(self, part, name, outcome, lines=()):
        with self._lock:
            self.counts[part][outcome] += 1
            if lines:
                print(f"{outcome.upper()} {name}", *lines, sep="\n    ", flush=True)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("old", help="a commit, or a built tree")
    parser.add_argument("cases", nargs="*", help="names of cases of the sweep, with * for any text")
    parser.add_argument("--new", default=ROOT, help="a commit or a built tree, instead of this one")
    parser.add_argument("--time", type=float, default=300, help="seconds; all basic cases run")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=8, help="cases that run at once")
    parser.add_argument("--long", action="store_true", help="add the calls that wait for a minute")
    options = parser.parse_intermixed_args()
    cases, _ = singles()
    if not options.cases:
        basic, others = sample(cases, options.seed)
    elif cases := named(cases, options.cases):
        basic, others = [], spread(cases, options.seed)
    else:
        parser.error("no case has such a name")
    comparison = Comparison(library_of(options.old), library_of(options.new))
    start = time.monotonic()
    if not options.cases:
        comparison.compare_calls(options.long)
    with Stage({case.servers for case in cases}) as stage:
        compare = partial(comparison.compare_case, stage)
        run_each(compare, iter(basic), options.jobs, math.inf)
        end = max(start + options.time - LAST_CASE_S, time.monotonic() + 1)
        run_each(compare, others, options.jobs, end)
    print(f"compared {options.new} with {options.old} in {time.monotonic() - start:.0f} s")
    for part, counts in comparison.counts.items():
        print(f"{part}:", ", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES))
    return int(any(counts["regressed"] for counts in comparison.counts.values()))


if __name__ == "__main__":
    sys.exit(main())
