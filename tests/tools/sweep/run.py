"""Inject each fault at each stage of each operation, on clients with default settings.

    python tests/tools/sweep/run.py                       all single faults, which takes many hours
    python tests/tools/sweep/run.py --time 60             a well spread sample of them
    python tests/tools/sweep/run.py --time 600 --pairs --seed 7
    python tests/tools/sweep/run.py 'release/asyncio/*/reset@*'

A case is named operation/caller/state/load/servers/transport/fault@moment; `cases.py` has the
values and `judge.py` the rules. The seed, random by default, determines the order of the cases, and
--time limits how many run. Each case has one of these outcomes; only "failed" gives exit status 1:

    passed        every fault was injected, every call succeeded, and no rule was broken
    not struck    no rule was broken, but a fault's moment never came, or the fault had no effect
    excused       something failed, but the faults were worse than the client promises to survive,
                  or redis-py does no better
    intermittent  a rule was broken, but not in each repetition
    undecided     a rule was broken, but the machine was too busy to confirm it, or time was up
    failed        two holders, a hang or a crash, even once; or a rule was broken twice more when
                  the case ran alone. Any unexpected exception or text on stderr is a crash
"""

import argparse
import random
import sys
import threading
import time
from collections import Counter
from pathlib import Path

sys.path.insert(1, str(Path(__file__).parents[2]))

import judge
from cases import HEAVY, named, pairs, singles, spread
from trial import Stage, Trial, run_each

OUTCOMES = ("passed", "not struck", "excused", "intermittent", "undecided", "failed")
STALL_S = 0.1  # a rerun does not confirm a failure if the machine stalled for longer than this
HEAVY_SHARE = 0.45  # the fraction of the time budget for cases with a heavy load
# A case with a light or a heavy load starts only if this many seconds of the time budget remain.
LIGHT_CASE_S, HEAVY_CASE_S = 4, 7


class Sweep:
    def __init__(self, stage, options):
        self.stage, self.options = stage, options
        self.counts = Counter()
        self.suspects = []
        # Reruns may exceed the time budget, but none starts after this time.
        self._last_repetition = time.monotonic() + options.time + max(60, options.time / 4)
        self._lock = threading.Lock()

    def run(self, cases, jobs, end):
        """Run cases until `end`, then rerun those that broke a rule, one at a time."""
        run_each(self.screen, cases, jobs, end)
        confirmed = Counter()
        while self.suspects:
            case, verdicts = self.suspects.pop(0)
            outcome = "undecided"
            # Skip the reruns if each rule that this case broke has already failed 3 other cases.
            if any(confirmed[kind] < 3 for kind in verdicts):
                outcome, verdicts = self.confirm(case, verdicts)
            if outcome == "failed":
                confirmed.update(list(verdicts))
            self.record(case, outcome, verdicts)

    def screen(self, case):
        trial = Trial(self.stage, case)
        verdicts, failures = judge.verdicts(trial), judge.failures(trial)
        if verdicts.keys() & judge.CERTAIN or (verdicts and self.options.once):
            self.record(case, "failed", verdicts)
        elif verdicts:
            self.suspects.append((case, verdicts))
        elif not judge.is_struck(trial):
            self.record(case, "not struck", failures)
        else:
            self.record(case, "excused" if failures else "passed", failures)

    def confirm(self, case, verdicts):
        """Rerun a case that broke a rule. Return its outcome, and the violations behind that."""
        calm = 0
        for _ in range(4):
            if calm == 2 or time.monotonic() > self._last_repetition:
                break
            trial = Trial(self.stage, case)
            again = judge.verdicts(trial)
            if again.keys() & judge.CERTAIN:
                return "failed", again
            if not again.keys() & verdicts:
                return "intermittent", verdicts | again
            verdicts = {kind: text for kind, text in again.items() if kind in verdicts}
            calm += trial.stall_s < STALL_S and not self.stage.is_crowded()
        if calm < 2:
            return "undecided", verdicts
        if all(judge.needs_reference(case, kind) for kind in verdicts):
            theirs = judge.verdicts(Trial(self.stage, case, reference=True))
            if verdicts.keys() <= theirs.keys():
                return "excused", verdicts
        return "failed", verdicts

    def record(self, case, outcome, findings):
        lines = [f"{kind}: {text}" for kind, text in findings.items()]
        if outcome == "failed":
            lines.append(f"repeat: python tests/tools/sweep/run.py {case}")
        with self._lock:
            self.counts[outcome] += 1
            if self.options.verbose or outcome in ("intermittent", "undecided", "failed"):
                print(f"{outcome.upper()} {case}", *lines, sep="\n    ", flush=True)


def select(options):
    cases, left_out = singles()
    if options.pairs:
        cases = list(pairs(cases, options.seed))
    if not options.cases:
        for reason, count in left_out.most_common():
            print(f"inapplicable: {count:6} combinations: {reason}")
        return cases
    return named(cases, options.cases)


def main():
    start = time.monotonic()
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", help="names of cases, with * for any text")
    parser.add_argument("--time", type=float, default=float("inf"), help="time budget in seconds")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--pairs", action="store_true", help="draw a second fault for each case")
    parser.add_argument("--jobs", type=int, default=8, help="concurrent cases (1 for heavy loads)")
    parser.add_argument("--once", action="store_true", help="fail a case without rerunning it")
    parser.add_argument("--verbose", action="store_true", help="print each case")
    options = parser.parse_args()
    print(f"seed {options.seed}", flush=True)
    if not (cases := select(options)):
        parser.error("no case has such a name")
    heavy = [case for case in cases if case.load in HEAVY]
    light = [case for case in cases if case.load not in HEAVY]
    with Stage({case.servers for case in cases}) as stage:
        sweep = Sweep(stage, options)
        end = start + options.time * (1 - HEAVY_SHARE if heavy else 1) - LIGHT_CASE_S
        sweep.run(spread(light, options.seed), options.jobs, max(end, time.monotonic() + 1))
        sweep.run(spread(heavy, options.seed), 1, start + options.time - HEAVY_CASE_S)
    counts = sweep.counts
    print(f"ran {counts.total()} of {len(cases)} cases in {time.monotonic() - start:.0f} s")
    print("sweep:", ", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES))
    return int(counts["failed"] > 0)


if __name__ == "__main__":
    sys.exit(main())
