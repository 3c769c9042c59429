"""List what works in an earlier commit and fails in this tree.

    python tests/tools/regressions/run.py v0.4.0          ten minutes, plus a one-time build
    python tests/tools/regressions/run.py ../old --new ../new          trees that are built in place
    python tests/tools/regressions/run.py v0.4.0 'short_*/silence@*'   only these cases of the sweep
    python tests/tools/regressions/run.py v0.4.0 --fleet  only the fleet: 105 s for each run
    python tests/tools/regressions/run.py v0.4.0 --upgrade           only the upgrade

First, one clone builds a wheel of the old commit and then of the new one, which must have the files
of a clean build and must import (`upgrade.py`). That is left out if the baseline is a tree.

Next, a fleet of clients runs on both builds at the same time (`fleet.py`), and their metrics are
compared (`figures.py`). A difference counts if three runs in a row show it. A wrong or missing log
record counts in the same way, even if the old build has it too.

Then both builds run this tree's tests: the generated calls of `tools/ordinary`, and a sample of the
fault sweep in `tools/sweep`. The sample omits the heavy loads, and begins with the basic cases:
each operation after an idle connection was closed, dropped or paused. A failed call counts here
even if the sweep would tolerate it. A case runs on the old build only if it fails on the new one,
and a difference is repeated on both. A case that fails on both is "excused" if the sweep would
tolerate the failure, as when a pause outlasts the call's `wait`. Only `--tolerated` lists those.
The others "work in neither", and are always listed.

The exit status is 1 if there is a regression. A difference that may be chance is listed as
intermittent, but two holders, a hang or a crash in the sweep count even once.
"""

import argparse
import json
import math
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

sys.path.insert(1, str(Path(__file__).parents[1] / "sweep"))
sys.path.insert(2, str(Path(__file__).parents[2]))

import figures
import judge
import upgrade
from builds import ROOT, library_of
from cases import HEAVY, HOLDS, named, singles, spread
from repeats import repeat_case
from trial import Stage, Trial, run_each

CALLS = ROOT / "tests/tools/ordinary/run.py"
FLEET = Path(__file__).with_name("fleet.py")
SCENES = ("zones", "proxy")  # the fleet scenes that run concurrently
OUTCOMES = ("work", "excused", "work in neither", "intermittent", "regressed")
BASIC_FAULTS = [((fault, "idle"),) for fault in ("close", "silence", "pause1")]
LAST_CASE_S = 20  # no case starts when less than this remains of the time budget
# Failures that `make sweep` tolerates after a severe fault, but that must not become more frequent
# in the new build: a failure of the call under test ("subject") or of a second held lock
# ("bystander"), and leftover keys. Other callers are left out, because whether a fault hits them
# depends on timing. This maps our name for each failure to its name in `judge.failures`. We rename
# "key-left", because `problems` merges these with `judge.verdicts`, which uses that name too.
EXCUSABLE = {"subject": "subject", "bystander": "bystander", "any key left": "key-left"}


def run_calls(library, names):
    """Return "ok" or a failure for each generated call, or only for the named ones."""
    with tempfile.TemporaryDirectory() as folder:
        results = Path(folder, "results.json")
        done = subprocess.run(
            [sys.executable, CALLS, "--long", "--json", results, *names],
            env={**os.environ, "PYTHONPATH": str(library)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        calls = json.loads(results.read_text()) if results.exists() else {}
    if done.returncode not in (0, 1) or not calls:
        sys.exit(f"{done.stdout[-4000:]}\nthe calls on {library} ended with {done.returncode}")
    return calls


def is_basic(case):
    servers = "three_far" if case.operation in HOLDS else "one"
    is_simple = (case.state, case.load, case.servers) == ("warm", "alone", servers)
    return is_simple and case.faults in BASIC_FAULTS and case.caller in ("threads", "asyncio")


def sample(cases, seed):
    """Return the cases that always run, and an iterator over the others without a heavy load.

    The `is_basic` cases always run. Of two that differ only in using threads or asyncio, one is
    chosen at random, and the second joins the others.
    """
    chosen = {}
    for case in spread([case for case in cases if is_basic(case)], seed):
        chosen.setdefault(case._replace(caller=None), case)
    basic = set(chosen.values())
    others = [case for case in cases if case.load not in HEAVY and case not in basic]
    return list(chosen.values()), spread(others, seed)


def problems(stage, case, library):
    """Run a case, and describe each kind of problem, even those that `make sweep` tolerates."""
    trial = Trial(stage, case, library=library)
    failures = judge.failures(trial)
    found = {kind: failures[failure] for kind, failure in EXCUSABLE.items() if failure in failures}
    return found | judge.verdicts(trial)


def unexcused(stage, case, kinds):
    """Return the `kinds` of problems that would fail `make sweep`.

    Kinds in EXCUSABLE never do. If no other kind breaks a documented promise, the case is also run
    with redis-py's `Lock`, and the problems that it shares are dropped.
    """
    verdicts = set(kinds) - set(EXCUSABLE)
    if verdicts and all(judge.needs_reference(case, kind) for kind in verdicts):
        return verdicts - set(judge.verdicts(Trial(stage, case, reference=True)))
    return verdicts


def run_fleets(scene, *libraries):
    """Run a scene on all builds concurrently, so they see the same load. Return their reports."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    fleets = [subprocess.Popen([sys.executable, FLEET, scene, each], **pipes) for each in libraries]
    for fleet in fleets:
        fleet.stdout.readline()
    with ThreadPoolExecutor(len(fleets)) as pool:
        outputs = [output for output, _ in pool.map(subprocess.Popen.communicate, fleets)]
    for library, fleet in zip(libraries, fleets, strict=True):
        if fleet.returncode:
            sys.exit(f"the fleet on {library} ended with {fleet.returncode}")
    return list(map(json.loads, outputs))


class Comparison:
    def __init__(self, old, new, lists_tolerated):
        self.old, self.new = old, new
        self.lists_tolerated = lists_tolerated
        self.counts = defaultdict(Counter)  # outcome counts for each part, such as "fleet"
        self._lock = threading.Lock()

    def compare_fleet(self, scene):
        runs, found = figures.judge(partial(run_fleets, scene, self.old, self.new))
        with self._lock:
            print(*figures.table(scene, *runs[-1]), sep="\n")
            for what, (outcome, texts) in found.items():
                title = f"{outcome.upper()} {scene}, {what} (in {len(texts)} of {len(runs)} runs)"
                print(title, texts[-1], sep="\n    ")
            sys.stdout.flush()
            self.counts["fleet"].update(outcome for outcome, _ in found.values())
            self.counts["fleet"]["work"] += sum(
                f"{phase}: {figure}" not in found
                for phase in runs[-1][0]["figures"]
                for figure in figures.LIMITS
            )

    def compare_calls(self):
        def run_both(names=()):
            with ThreadPoolExecutor(2) as pool:
                return list(pool.map(run_calls, [self.old, self.new], [names, names]))

        def differences(old, new):
            worse = [name for name in old if old[name] == "ok" != new.get(name)]
            return {name: new.get(name, "this call is no longer generated") for name in worse}

        old, new = run_both()
        first = differences(old, new)
        # Rerun only the differing cases if possible. A result without "/" in its name, such as
        # "background" for errors in other threads, covers the whole run and cannot be selected.
        can_select = len(first) < 1000 and all("/" in name and name in new for name in first)
        again = differences(*run_both(list(first) if can_select else ())) if first else {}
        worse, alike = first | again, defaultdict(list)
        for name in new | worse:
            if name in worse:
                outcome = "regressed" if name in first and name in again else "intermittent"
                alike[outcome, name.partition("(")[0], worse[name]].append(name)
            else:
                outcome = "work" if new[name] == "ok" else "work in neither"
                if outcome != "work":
                    alike[outcome, name.partition("(")[0], new[name]].append(name)
            self.counts["calls"][outcome] += 1
        for (outcome, _, failure), (name, *more) in alike.items():
            others = f", and {len(more)} with other arguments" if more else ""
            print(f"{outcome.upper()} {name}{others}\n    {failure}", flush=True)

    def compare_case(self, stage, case):
        builds = (partial(problems, stage, case, library) for library in (self.old, self.new))
        violations = partial(unexcused, stage, case)
        outcome, lines = repeat_case(*builds, judge.CERTAIN, violations, self.lists_tolerated)
        with self._lock:
            self.counts["sweep"][outcome] += 1
            if lines:
                print(f"{outcome.upper()} {case}", *lines, sep="\n    ", flush=True)


def count_upgrade(old, new):
    found = upgrade.problems(old, new)
    for text in found:
        print(f"REGRESSED {text}", flush=True)
    return Counter(regressed=len(found), work=int(not found))


def summarize(counts_by_part):
    """Print the outcomes of each part, and return the exit status."""
    for part, counts in counts_by_part.items():
        print(f"{part}:", ", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES))
    return int(any(counts["regressed"] for counts in counts_by_part.values()))


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("old", help="the baseline: a commit, or a built tree")
    parser.add_argument("cases", nargs="*", help="names of cases of the sweep, with * for any text")
    parser.add_argument("--new", default=ROOT, help="a commit or built tree (default: this tree)")
    parser.add_argument("--fleet", action="store_true", help="run only the fleet")
    parser.add_argument("--upgrade", action="store_true", help="run only the upgrade")
    parser.add_argument(
        "--tolerated", action="store_true", help="list every case that fails on both builds"
    )
    parser.add_argument(
        "--time",
        type=float,
        default=300,
        help="seconds for the calls and the sweep; the basic cases always run",
    )
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--jobs", type=int, default=8, help="how many cases run concurrently")
    options = parser.parse_intermixed_args()
    if options.fleet and options.cases:
        parser.error("--fleet runs no case of the sweep")
    if options.upgrade:
        return summarize({"upgrade": count_upgrade(options.old, options.new)})
    print(f"seed {options.seed}", flush=True)
    cases, _ = singles()
    if not options.cases:
        basic, others = sample(cases, options.seed)
    elif cases := named(cases, options.cases):
        basic, others = [], spread(cases, options.seed)
    else:
        parser.error("no case has such a name")
    comparison = Comparison(library_of(options.old), library_of(options.new), options.tolerated)
    start = time.monotonic()
    if not (options.cases or options.fleet or Path(options.old, "src").is_dir()):
        comparison.counts["upgrade"] = count_upgrade(options.old, options.new)
    if not options.cases:
        for scene in "few", "jobs":  # one at a time, because they measure delays of a few ms
            comparison.compare_fleet(scene)
        with ThreadPoolExecutor(len(SCENES)) as pool:
            list(pool.map(comparison.compare_fleet, SCENES))
    if not options.fleet:
        end = time.monotonic() + options.time - LAST_CASE_S
        if not options.cases:
            comparison.compare_calls()
        with Stage({case.servers for case in cases}) as stage:
            compare = partial(comparison.compare_case, stage)
            run_each(compare, iter(basic), options.jobs, math.inf)
            run_each(compare, others, options.jobs, max(end, time.monotonic() + 1))
    print(f"compared {options.new} with {options.old} in {time.monotonic() - start:.0f} s")
    return summarize(comparison.counts)


if __name__ == "__main__":
    sys.exit(main())
