"""Strike each operation with each fault at each moment, with default settings and over TLS.

    python tests/tools/sweep/run.py                       all single faults, which takes hours
    python tests/tools/sweep/run.py --time 60             a well spread sample of them
    python tests/tools/sweep/run.py --time 600 --pairs --seed 7
    python tests/tools/sweep/run.py 'release/asyncio/*/reset@*'

A case is named operation/caller/state/load/servers/fault@moment; `cases.py` has the values and
`judge.py` the rules. The seed fixes the order of the cases, and the time says how far a run gets.
Two holders and hangs always count. Any other verdict counts only if it repeats twice when the case
runs alone and the machine does not stall.
"""

import argparse
import re
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path

sys.path.insert(1, str(Path(__file__).parents[2]))

import judge
from cases import HEAVY, Case, pairs, singles, spread
from trial import Stage, Trial

STALL_S = 0.1  # a trial with a longer stall confirms nothing
HEAVY_SHARE = 0.45  # of the time
LIGHT_CASE_S, HEAVY_CASE_S = 4, 7  # no case starts with less time left


class Sweep:
    def __init__(self, stage, options):
        self.stage, self.options = stage, options
        self.counts = Counter()
        self.suspects = []
        # Repetitions may overrun the time, but not without limit.
        self._last_repetition = time.monotonic() + options.time + max(60, options.time / 4)
        self._lock = threading.Lock()

    def run(self, cases, jobs, end):
        """Run cases until `end`."""

        def work():
            while time.monotonic() < end:
                with self._lock:
                    case = next(cases, None)
                if case is None:
                    return
                self.screen(case)

        with ThreadPoolExecutor(jobs) as pool:
            try:
                for job in [pool.submit(work) for _ in range(jobs)]:
                    job.result()
            finally:
                end = 0

    def screen(self, case):
        trial = Trial(self.stage, case)
        verdicts = judge.verdicts(trial)
        with self._lock:
            if self.options.verbose:
                print(f"{case}: {len(trial.path.strikes)} struck: {verdicts or 'ok'}", flush=True)
            if verdicts:
                self.suspects.append((case, verdicts))
            elif trial.path.strikes:
                self.counts["passed"] += 1
            else:
                self.counts["inapplicable, because their moment never came"] += 1

    def confirm(self, case, verdicts):
        """Return those verdicts that are certain, or that repeat and that redis-py avoids."""
        certain = {kind: verdicts[kind] for kind in judge.CERTAIN if kind in verdicts}
        calm = 0
        for _ in range(4):
            if certain or not verdicts or calm == 2 or time.monotonic() > self._last_repetition:
                break
            trial = Trial(self.stage, case)
            again = judge.verdicts(trial)
            certain = {kind: again[kind] for kind in judge.CERTAIN if kind in again}
            verdicts = {kind: text for kind, text in again.items() if kind in verdicts}
            calm += trial.stall_s < STALL_S and not self.stage.is_crowded()
        if certain or not verdicts:
            return certain
        if calm < 2:
            print(f"undecided, because the machine is busy or time is up: {case}: {verdicts}")
            return None
        if any(judge.needs_reference(case, kind) for kind in verdicts):
            theirs = judge.verdicts(Trial(self.stage, case, reference=True))
            return {
                kind: text
                for kind, text in verdicts.items()
                if not (judge.needs_reference(case, kind) and kind in theirs)
            }
        return verdicts

    def settle(self):
        """Decide on the suspects, one at a time. A few failures of each kind are enough."""
        confirmed = Counter()
        suspects, self.suspects = self.suspects, []
        for case, suspected in suspects:
            if self.options.once:
                self.fail(case, [f"{kind}: {text}" for kind, text in suspected.items()])
            elif all(confirmed[kind] >= 3 and kind not in judge.CERTAIN for kind in suspected):
                print(f"not repeated: {case}: {suspected}")
                self.counts["suspect, but not repeated"] += 1
            elif verdicts := self.confirm(case, suspected):
                confirmed.update(list(verdicts))
                self.fail(case, [f"{kind}: {text}" for kind, text in verdicts.items()])
            elif verdicts is None:
                self.counts["undecided"] += 1
            else:
                print(f"did not repeat, or redis-py does no better: {case}: {suspected}")
                self.counts["passed"] += 1

    def fail(self, case, lines):
        with self._lock:
            self.counts["failed"] += 1
            command = f"repeat: python tests/tools/sweep/run.py {case}"
            print(f"FAILED {case}", *lines, command, sep="\n    ", flush=True)


def select(options):
    cases, left_out = singles()
    if options.pairs:
        cases = list(pairs(cases, options.seed))
    if not options.cases:
        for reason, count in left_out.most_common():
            print(f"inapplicable: {count:6} combinations: {reason}")
        return cases
    chosen = [case for case in cases if any(fnmatchcase(str(case), p) for p in options.cases)]
    named = [Case.parse(name) for name in options.cases if re.fullmatch(r"[^*]+\+[^*]+", name)]
    return list(dict.fromkeys(chosen + named))


def main():
    start = time.monotonic()
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", help="names of cases, with * for any text")
    parser.add_argument("--time", type=float, default=float("inf"), help="in seconds")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--pairs", action="store_true", help="draw a second fault for each case")
    parser.add_argument("--jobs", type=int, default=8, help="light cases that run at once")
    parser.add_argument("--once", action="store_true", help="count verdicts without repeating them")
    parser.add_argument("--verbose", action="store_true", help="print each case")
    options = parser.parse_args()
    if not (cases := select(options)):
        parser.error("no case has such a name")
    heavy = [case for case in cases if case.load in HEAVY]
    light = [case for case in cases if case.load not in HEAVY]
    with Stage({case.servers for case in cases}) as stage:
        sweep = Sweep(stage, options)
        end = start + options.time * (1 - HEAVY_SHARE if heavy else 1) - LIGHT_CASE_S
        sweep.run(spread(light, options.seed), options.jobs, max(end, time.monotonic() + 1))
        sweep.settle()
        sweep.run(spread(heavy, options.seed), 1, start + options.time - HEAVY_CASE_S)
        sweep.settle()
    counts = sweep.counts
    print(f"ran {counts.total()} of {len(cases)} cases in {time.monotonic() - start:.0f} s")
    for outcome in sorted(counts.keys() - {"passed", "failed"}):
        print(f"{counts[outcome]} {outcome}")
    print(f"sweep: {counts['passed']} passed, {counts['failed']} failed")
    return int(counts["failed"] > 0)


if __name__ == "__main__":
    sys.exit(main())
