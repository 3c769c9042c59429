"""Repeat a fault case of `tools/sweep` on two builds, to tell a regression from chance."""

import math
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

MOST_RUNS = 30  # the maximum number of runs of one case on each build
CHANCE = 0.001  # the significance level for a difference between the builds


def is_clear(new, old, runs):
    """Return whether `new` failures are significantly more than `old`, in `runs` runs each.

    This is Fisher's exact test, one-sided.
    """
    splits = (
        math.comb(runs, n) * math.comb(runs, old + new - n) for n in range(new, old + new + 1)
    )
    chance = sum(splits) / math.comb(2 * runs, old + new)
    return chance < CHANCE


def repeat_case(run_old, run_new, certain=(), unexcused=set, lists_excused=False):
    """Repeat a case on both builds to see if the new one is worse. Return (outcome, report lines).

    Args:
        run_old, run_new: run the case once, and return {kind of problem: description}.
        certain: kinds that are a regression even once, unless the old build shows them too.
        unexcused: a function that gets the kinds of problem that the old build shows at least as
            often as the new one, and returns those that no documented limit excuses.
        lists_excused: report the excused kinds too.
    """
    new, old, texts = Counter(), Counter(), {}
    for runs in range(1, MOST_RUNS + 1):
        if new:
            with ThreadPoolExecutor(1) as pool:  # concurrently, so both builds see the same load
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
    shared = new.keys() - worse.keys()
    violations = unexcused(shared)
    listed = [*sorted(shared if lists_excused else violations), *worse]
    kinds = {texts[kind]: kind for kind in listed}  # one failure may be listed under two kinds
    lines = [f"in {new[k]} of {runs} runs (old: {old[k]}): {text}" for text, k in kinds.items()]
    if worse:
        return "regressed" if regressed else "intermittent", lines
    if violations:
        return "work in neither", lines
    return "excused" if shared else "work", lines
