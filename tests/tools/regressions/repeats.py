"""Repeat a case of the sweep on two builds, to tell a regression from chance."""

import math
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

MOST_RUNS = 30  # of a case that differs, on each build
CHANCE = 0.001  # a difference is clear if equal builds would show it less often


def is_clear(new, old, runs):
    """Is it unlikely to be chance that a problem came in `new` of these runs, against `old`?

    This is Fisher's exact test, one-sided.
    """
    splits = (
        math.comb(runs, n) * math.comb(runs, old + new - n) for n in range(new, old + new + 1)
    )
    chance = sum(splits) / math.comb(2 * runs, old + new)
    return chance < CHANCE


def repeat_case(run_old, run_new, certain=(), unexcused=set):
    """Run a case until the new build is clearly worse, or is not. Return outcome and findings.

    A problem of a `certain` kind counts at once, unless the old build has it too. The findings
    are the problems that have become more frequent, and those that `unexcused(kinds)` returns.
    """
    new, old, texts = Counter(), Counter(), {}
    for runs in range(1, MOST_RUNS + 1):
        if new:
            with ThreadPoolExecutor(1) as pool:  # at the same time, so other load meets both alike
                pending, found = pool.submit(run_old), run_new()
            old.update(list(pending.result()))
        elif found := run_new():
            old.update(list(run_old()))
        texts |= found
        new.update(list(found))
        worse = new - old
        regressed = any(
            is_clear(new[kind], old[kind], runs) or (kind in certain and not old[kind])
            for kind in worse
        )
        if regressed or max(worse.values(), default=0) <= runs / 5:
            break
    listed = [*sorted(unexcused(new.keys() - worse.keys())), *worse]
    kinds = {texts[kind]: kind for kind in listed}  # a failed call may be a verdict too
    lines = [f"in {new[k]} of {runs} runs (old: {old[k]}): {text}" for text, k in kinds.items()]
    if not worse:
        return "work in neither" if new else "work", lines
    return "regressed" if regressed else "intermittent", lines
