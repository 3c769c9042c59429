"""Compare the reports of `fleet.py` for two builds."""

import math

# (factor, margin) for each figure: it is worse if new > factor * old + margin. For percentages,
# `is_worse` widens the margin by the sampling error.
LIMITS = {
    "failed %": (1.5, 1),
    "slow %": (1.2, 5),
    "delay ms": (1.2, 8),
    "try ms": (1.5, 10),
    "refused %": (1, 10),
    "connections": (1.5, 20),
    "cmds/free": (1.1, 0.2),
    "cmds/contended": (1.5, 2),
    "keys left": (2, 15),
    "threads": (1.3, 15),
    "warnings": (1.5, 15),
}
# The numerator and denominator of each figure that is a ratio.
RATIOS = {
    "failed %": ("failed calls", "calls"),
    "slow %": ("slow calls", "free grants"),
    "delay ms": ("delay", "free grants"),  # latency beyond the round trip to a quorum
    "try ms": ("try time", "tries"),  # the duration of a contended call with wait=0
    "refused %": ("refusals", "contended calls"),
    "cmds/free": ("free", "free calls"),
    "cmds/contended": ("other", "contended calls"),
}
FEWEST_CALLS = 20  # a ratio over fewer calls is not compared
RUNS = 3  # a difference is a regression only if it appears in this many runs in a row


def value_of(figure, counts):
    """Return a figure of one phase, or None if it has too few calls."""
    if figure not in RATIOS:
        return counts.get(figure, 0)
    part, whole = (counts.get(name, 0) for name in RATIOS[figure])
    return part / whole * (100 if "%" in figure else 1) if whole >= FEWEST_CALLS else None


def is_worse(figure, old, new):
    before, now = value_of(figure, old), value_of(figure, new)
    if before is None or now is None:
        return False
    factor, margin = LIMITS[figure]
    if "%" in figure:
        mean, calls = (before + now) / 2, min(old[RATIOS[figure][1]], new[RATIOS[figure][1]])
        margin += 2 * math.sqrt(2 * mean * (100 - mean) / calls)  # two standard errors
    return now > factor * before + margin


def shown(figure, counts):
    value = value_of(figure, counts)
    return "-" if value is None else f"{value:.{int('/' in figure)}f}"


def differences(old, new):
    """Describe each figure that is worse in `new`, and each kind of wrong or missing log record."""
    found = {}
    for phase, before in old["figures"].items():
        now = new["figures"].get(phase, {})
        if before.get("calls", 0) > 2 * now.get("calls", 0) + FEWEST_CALLS:
            found[f"{phase}: calls"] = f"{now.get('calls', 0)} (old: {before['calls']})"
        for figure in (figure for figure in LIMITS if is_worse(figure, before, now)):
            example = new["examples"].get(f"{phase}/{RATIOS.get(figure, [figure])[0]}")
            text = f"{shown(figure, now)} (old: {shown(figure, before)})"
            found[f"{phase}: {figure}"] = f"{text}, such as {example}" if example else text
    # Wrong or missing log records count even if the old build has them too.
    for what, texts in new["untruths"].items():
        before = len(old["untruths"].get(what, ()))
        found[f"log: {what}"] = f"{len(texts)} (old: {before}), such as {texts[0]}"
    return found


def judge(run_both):
    """Repeat `run_both`, which returns the old and the new report, while a difference persists.

    Returns:
        A list with the (old, new) reports of each run, and a dict that maps each difference to
        ("regressed" or "intermittent", its descriptions).
    """
    runs, texts, lasting = [], {}, []
    while not runs or (lasting and len(runs) < RUNS):
        old, new = run_both()
        runs.append((old, new))
        for what, text in differences(old, new).items():
            texts.setdefault(what, []).append(text)
        lasting = [what for what in texts if len(texts[what]) == len(runs)]
    found = {
        what: ("regressed" if what in lasting else "intermittent", texts[what]) for what in texts
    }
    # Two holders, a hang or a crash fail the comparison even if seen once. That includes the old
    # build, whose figures are then no valid baseline.
    for side, build in enumerate(("old", "new")):
        if breaches := [breach for run in runs for breach in run[side]["breaches"]]:
            found[f"the {build} build broke the run"] = "regressed", breaches
    return runs, found


def table(scene, old, new):
    """Return the lines of a table with "old|new" in each cell, starred where new is worse."""
    figures = ["calls", *LIMITS, "log errors"]
    rows = [[f"{scene}, old|new", *figures]]
    for phase, before in old["figures"].items():
        now = new["figures"].get(phase, {})
        stars = {figure: "*" * is_worse(figure, before, now) for figure in LIMITS}
        cells = (f"{stars.get(f, '')}{shown(f, before)}|{shown(f, now)}" for f in figures)
        rows.append([phase, *cells])
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return [
        "  ".join([name.ljust(first), *map(str.rjust, row, widths, strict=True)])
        for name, *row in rows
    ]
