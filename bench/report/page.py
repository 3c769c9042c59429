"""From what `suite.py` measured to text for a terminal and to pages with plots. Measures nothing.

`benchmarks.md` is for users: a few sentences and the plots. `measurements.md` is for people who
change the code: targets and rows, of which the files in `benchmarks/` have every column.
"""

from __future__ import annotations

import csv
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

from bench.harness import aio
from bench.harness.faults import number, table
from bench.harness.measure import FLOOR, OURS, Pottery, RedlockPy
from bench.report import plots

PY, PO = RedlockPy.name, Pottery.name
Data: TypeAlias = Mapping[str, Any]


# ------------------------------------------------------------------------------ looking things up


def row_of(data: Data, section: str, name: str) -> Data:
    """The row of a section; a KeyError where it was not measured."""
    for found in data["sections"]:
        if found["key"] == section:
            for row in found["rows"]:
                if row["name"] == name:
                    return dict(row)
    raise KeyError(f"{section}: {name}")


def fault_of(data: Data, kind: str) -> Data:
    """Our row of a fault."""
    return next(dict(row) for row in data["faults"][kind] if row["name"] == OURS)


# ------------------------------------------------------------------------------ targets


@dataclass(frozen=True)
class Target:
    """One figure and what it ought to be."""

    what: str
    value: Callable[[Data], Any]
    """A number, or a spread of which the median counts; raises KeyError if not measured."""
    limit: float | None
    """None: tracked only."""
    most: bool = False
    """The value may be at most the limit; else at least."""
    goal: float | None = None
    unit: str = ""
    digits: int = 2
    slack: float = 0
    """For what is counted: so much above the limit is still taken for it."""

    def asked(self) -> str:
        """The target in words."""
        if self.limit is None:
            return "tracked"
        sign = "<=" if self.most else ">="
        goal = f" (goal {self.goal:g})" if self.goal is not None else ""
        return f"{sign} {self.limit:g}{self.unit}{goal}"

    def found(self, data: Data) -> tuple[str, str]:
        """The figure in words, and met, missed or not measured."""
        try:
            value = self.value(data)
        except (KeyError, StopIteration):
            return "-", "not measured"
        if value is None:
            return "-", "not measured"
        middle = value["median"] if isinstance(value, Mapping) else value
        text = f"{middle:,.{self.digits}f}{self.unit}"
        if isinstance(value, Mapping):
            text += f" ({value['low']:,.{self.digits}f}-{value['high']:,.{self.digits}f})"
        if self.limit is None:
            return text, ""
        met = middle <= self.limit + self.slack if self.most else middle >= self.limit
        return text, "met" if met else "**missed**"


def to_floor(section: str, name: str = OURS) -> Callable[[Data], Any]:
    return lambda data: row_of(data, section, name)["to_floor"]


def to_peer(section: str, name: str) -> Callable[[Data], Any]:
    return lambda data: row_of(data, section, name)["ours_to_it"]


def of_row(section: str, what: str, name: str = OURS, per: float = 1) -> Callable[[Data], Any]:
    def value(data: Data) -> Any:
        found = row_of(data, section, name)[what]
        return found if isinstance(found, Mapping) or found is None else found / per

    return value


def of_fault(kind: str, what: str) -> Callable[[Data], Any]:
    return lambda data: fault_of(data, kind)[what]


def of_extra(*path: str, per: float = 1) -> Callable[[Data], Any]:
    def value(data: Data) -> Any:
        found: Any = data
        for key in path:
            found = found[key]
        return found / per

    return value


def of_turns(name: str) -> Callable[[Data], Any]:
    return lambda data: next(row["p50_ms"] for row in data["turns"] if row["name"] == name)


def with_threads(name: str, count: int) -> str:
    return f"{name}, {count} threads"


def thread_targets(
    count: int, floor: float, goal: float, sends: float, times: float
) -> tuple[Target, ...]:
    ours, theirs = with_threads(OURS, count), with_threads(PY, count)
    of = f"{count} threads,"
    return (
        Target(f"{of} pairs/s / floor", to_floor("threads", ours), floor, goal=goal),
        Target(f"{of} pairs/s / redlock-py's with as many", to_peer("threads", theirs), times),
        Target(f"{of} sends per pair", of_row("threads", "sends", ours), sends, most=True),
        Target(f"{of} slowest / average", of_row("threads", "slowest", ours), 0.5),
    )


def fault_targets(kind: str, name: str) -> tuple[Target, ...]:
    of = f"one master {name},"
    slowest = of_fault(kind, "slowest_ms")
    return (
        Target(f"{of} p50 / healthy", of_fault(kind, "p50_ratio"), 1.1, most=True),
        Target(f"{of} p99 / healthy", of_fault(kind, "p99_ratio"), 1.5, most=True),
        Target(f"{of} slowest call", slowest, 200, most=True, unit=" ms", digits=1),
    )


def busy_target(what: str, limit: float) -> Target:
    value = of_row("busy", f"{what}_us", per=1e3)
    name = f"8 threads beside a busy one, {what}"
    return Target(name, value, limit, most=True, unit=" ms", digits=1)


def task_targets() -> tuple[Target, ...]:
    cpu = of_row("tasks100", "cpu_us", aio.OURS)
    ratio = {count: to_floor(f"tasks{count}", aio.OURS) for count in (1, 100, 1000)}
    on_uvloop = to_floor("tasks1", aio.OURS_ON_UVLOOP)
    peer = to_peer("tasks100", aio.AsyncPottery.name)
    return (
        Target("1 task, pairs/s / floor", ratio[1], 0.5),
        Target("1 task on uvloop, pairs/s / floor", on_uvloop, 0.65),
        Target("100 tasks, pairs/s / floor in batches of 100", ratio[100], 0.6),
        Target("100 tasks, pairs/s / pottery's", peer, 40),
        Target("100 tasks, CPU per pair", cpu, 10, most=True, unit=" us", digits=1),
        Target("1000 tasks, pairs/s / floor in batches of 1000", ratio[1000], 0.6),
    )


ONE, BATCH = "one thread,", "batches of 1000,"
OVER = of_row("one", "cpu_over_floor_us")
HAND_OFFS = of_extra("instructions", "hand_offs_per_round")
LOOKS = of_row("one", "looks")
TARGETS = (
    Target(f"{ONE} pairs/s / floor", to_floor("one"), 0.8, goal=0.9),
    Target(f"{ONE} pairs/s / redlock-py's", to_peer("one", PY), 3.5),
    Target(f"{ONE} pairs/s / pottery's", to_peer("one", PO), 20),
    Target(f"{ONE} CPU per pair above the floor's", OVER, 20, True, 10, unit=" us", digits=0),
    Target(
        f"{ONE} instructions per pair", of_extra("instructions", "instructions"), None, digits=0
    ),
    Target(f"{ONE} GIL given up per round (callgrind)", HAND_OFFS, 1, most=True, slack=0.05),
    Target(f"{ONE} waits per round (the client's count)", LOOKS, 1, most=True, slack=0.05),
    *thread_targets(8, 1.7, 2.2, 3, 12),
    *thread_targets(64, 3.5, 4.5, 1, 15),
    busy_target("p50", 15),
    busy_target("p99", 50),
    Target(f"{BATCH} pairs/s / floor's", to_floor("batch1000"), 0.8, goal=0.95),
    Target(f"{BATCH} pairs/s / redlock-py's one by one", to_peer("batch1000", PY), 30),
    *fault_targets("pause", "hung"),
    *fault_targets("kill", "dead"),
    *task_targets(),
    Target("turns of two processes, p50", of_turns(OURS), 3, most=True, unit=" ms", digits=1),
    Target("import", of_extra("costs", "import_ms", OURS), None, unit=" ms of CPU", digits=0),
    Target(
        "memory of an idle client, 5 masters",
        of_extra("costs", "idle_client_bytes", per=1024),
        None,
        unit=" KiB",
        digits=0,
    ),
    Target(
        "memory of a held lock", of_extra("costs", "held_lock_bytes"), None, unit=" B", digits=0
    ),
)


FLOOR_CPU_US = 57
"""What the floor took for a pair where the targets were set (one thread, 5 masters)."""


def this_machine(data: Data) -> list[str]:
    """What puts targets of processor time, and of slow peers, into proportion."""
    try:
        floor, ours = row_of(data, "one", "floor"), row_of(data, "one", OURS)
        pottery = row_of(data, "one", PO)
        own, over = floor["cpu_us"], ours["cpu_over_floor_us"]
        ahead = floor["pairs_per_s"]["median"] / pottery["pairs_per_s"]["median"]
    except (KeyError, TypeError):  # not measured
        return []
    share, aim = over / own, 20 / FLOOR_CPU_US
    return [
        "Targets of processor time are absolute. They were set where the floor took "
        f"{FLOOR_CPU_US} us for a pair; here it took {own:.0f}. In parts of the floor's, one "
        f"thread's {over:.0f} us above it are {share:.2f}, and the target's 20 were {aim:.2f}. "
        f"The floor made {ahead:.1f} times as many pairs as pottery."
    ]


def targets(data: Data) -> tuple[list[str], list[list[str]]]:
    """One row per figure; what a run of some sections left out is not named."""
    head = ["", "measured", "target", ""]
    rows = [[t.what, t.found(data)[0], t.asked(), t.found(data)[1]] for t in TARGETS]
    part = "--only" in data["about"]["command"]
    return head, [row for row in rows if not part or row[-1] != "not measured"]


# ------------------------------------------------------------------------------ tables


HEAD = ["", "pairs/s", "/ floor", f"{OURS} / it", "p50 us", "p99 us", "CPU us", "- floor"]
HEAD += ["sends", "waits", "slowest", "in flight", "failed", "keys left"]


def short_span(value: Data | None, digits: int = 2) -> str:
    if value is None:
        return "-"
    return f"{value['median']:.{digits}f} ({value['low']:.{digits}f}-{value['high']:.{digits}f})"


def section_rows(section: Data) -> list[list[str]]:
    """The lines of one section, under HEAD."""
    return [
        [
            row["name"],
            number(row["pairs_per_s"]["median"]),
            short_span(row["to_floor"]),
            short_span(row["ours_to_it"], 1),
            number(row["p50_us"]),
            number(row["p99_us"]),
            number(row["cpu_us"], 1),
            number(row["cpu_over_floor_us"], 1),
            number(row["sends"], 2),
            number(row["looks"], 2),
            short_span(row["slowest"]),
            number(row["in_flight"]),
            number(row["failed"]),
            number(row["keys_left"]),
        ]
        for row in section["rows"]
    ]


FAULT_HEAD = ["", "rounds", "p50 us", "faulty / healthy", "p99 us", "faulty / healthy"]
FAULT_HEAD += ["slowest ms", "failed", "blocked", "healthy after ms", "keys left"]
FAULT_NAMES = {"pause": "one master hung (SIGSTOP)", "kill": "one master dead (killed)"}


def fault_rows(kind: str, rows: Sequence[Data]) -> list[list[str]]:
    """The lines of one fault, under FAULT_HEAD."""
    lines = []
    for row in rows:
        name = f"{row['name']}, {FAULT_NAMES[kind]}"
        if "error" in row:
            lines.append([name, row["error"], *["-"] * (len(FAULT_HEAD) - 2)])
            continue
        lines.append(
            [
                name,
                number(row["rounds"]),
                number(row["p50_us"]),
                short_span(row["p50_ratio"]),
                number(row["p99_us"]),
                short_span(row["p99_ratio"]),
                number(row["slowest_ms"], 1),
                number(row["failed"]),
                number(row["blocked"]),
                number(row["recovered_ms"]),
                number(row["keys_left"]),
            ]
        )
    return lines


def cost_lines(data: Data) -> list[str]:
    """Turns of two processes; import, memory, instructions."""
    from bench.scenarios import costs, instructions
    from bench.scenarios import handover as turns

    lines = []
    if data.get("turns"):
        lines += ["Two processes take turns: from a release to the other's grant"]
        lines += [f"  {line}" for line in turns.text_of(data["turns"]).splitlines()]
    if data.get("costs"):
        lines += costs.text_of(data["costs"]).splitlines()
    if data.get("instructions"):
        lines += instructions.text_of(data["instructions"]).splitlines()
    return lines


def about_lines(about: Data) -> list[str]:
    """Where, when and with what."""
    lines = [
        f"{about['date']}, {about['took_s'] / 60:.1f} minutes: `{about['command']}`",
        f"{about['cores']} cores ({about['processor']}), {about['kernel']}, {about['python']}, "
        f"load {about['load_before']:.1f} at the start",
        f"servers on the same machine: {about['server']}",
        f"peers stand on {about['libraries']}",
        f"extension modules: {about['modules']}",
        f"{about['rounds']} rounds of {about['seconds']:g} s for each row",
    ]
    lines += [f"{name} {text}" for name, text in about["built"].items()]
    if about["quick"]:
        lines.append("A QUICK RUN: coarse, and not for comparing")
    if about["load_before"] > about["cores"]:  # (The modules may have been built just before.)
        lines.append("NOT A QUIET MACHINE: something else ran when this began")
    if about["skipped"]:
        lines.append(f"OUT OF TIME, not measured: {', '.join(about['skipped'])}")
    return lines


KEY = (
    "A pair is one acquire and one release of a free lock; on N masters that is 2 N commands.",
    "/ floor: pairs/s over the mean of the C client's runs before and after; the floor's own line "
    "is each of its runs over the one before, the machine's noise. Medians of rounds (least-most).",
    "CPU us: user and system time of the client's process per pair; - floor: less the floor's.",
    "sends: system calls that send, per pair; waits: stretches without the GIL per round, of which "
    "a pair has two; slowest: pairs of the slowest thread over the average.",
    "in flight: replies still to come when the clock stopped, a backlog would flatter; failed: "
    "calls; keys left on the masters, of all rows of that client.",
)
FAULT_KEY = (
    "p50 and p99 are of the healthy phase, then the ratio without the first 200 ms of the fault; "
    "the slowest call is with them. Blocked: rounds in which a call still waited when the fault "
    "was lifted, after 5 s. Failed: calls of all phases; failed ones are in p50 and p99 too."
)


def text(data: Data) -> str:
    """For a terminal: everything in one table, then targets."""
    parts = ["\n".join(about_lines(data["about"]))]
    rows = [section_rows(section) for section in data["sections"]]
    if rows:
        lines = table(HEAD, [row for found in rows for row in found]).splitlines()
        whole, lines = lines[:1], lines[1:]
        for section, found in zip(data["sections"], rows, strict=True):
            whole += ["", f"-- {section['title']}", *lines[: len(found)]]
            lines = lines[len(found) :]
        parts += ["\n".join(whole), "\n".join(KEY)]
    faults = [line for kind, found in data["faults"].items() for line in fault_rows(kind, found)]
    if faults:
        parts += [table(FAULT_HEAD, faults), FAULT_KEY]
    if costs := cost_lines(data):
        parts.append("\n".join(costs))
    head, figures = targets(data)
    parts.append(table(head, [[cell.replace("*", "") for cell in row] for row in figures]))
    return "\n\n".join(parts)


# ------------------------------------------------------------------------------ the pages


def markdown(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A table; numbers to the right."""
    lines = [head, ["---", *["---:"] * (len(head) - 1)], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


COLOURS = {FLOOR: "floor", OURS: "ours", PY: "py", PO: "other"}
COLOURS |= {aio.OURS: "ours", f"{aio.OURS} on uvloop": "ours", aio.AsyncPottery.name: "other"}
BARE = "bare C client"
"""What users read for the floor."""


def bar(row: Data, label: str | None = None) -> plots.Bar:
    rate = row["pairs_per_s"]
    colour = COLOURS.get(row["client"], "more")
    label = (label or row["name"]).replace(FLOOR, BARE)
    return plots.Bar(label, rate["median"], colour, rate["low"], rate["high"])


def drawn(data: Data) -> dict[str, tuple[str, str]]:
    """File name to what it shows and the SVG; of what was measured only."""
    made: dict[str, tuple[str, str]] = {}
    sections = {section["key"]: section for section in data["sections"]}
    if "one" in sections:
        title = "Locks per second, one thread"
        made["one-thread.svg"] = title, plots.bars(title, [bar(r) for r in sections["one"]["rows"]])
    if "threads" in sections:
        title = "Locks per second, by threads"
        rows = sections["threads"]["rows"]
        lines: dict[str, tuple[str, list[tuple[float, float]]]] = {}
        level = None
        for row in rows:
            if row["client"] == FLOOR:
                level = f"{BARE}, one thread", row["pairs_per_s"]["median"]
                continue
            count = float(row["name"].split(", ")[1].split()[0])
            colour = COLOURS.get(row["client"], "more")
            points = lines.setdefault(row["client"], (colour, []))[1]
            points.append((count, row["pairs_per_s"]["median"]))
        made["threads.svg"] = title, plots.curves(title, "threads", lines, level)
    if "tasks100" in sections:
        title = "Locks per second, 100 asyncio tasks"
        rows = [row for row in sections["tasks100"]["rows"] if row["client"] != FLOOR]
        named = {aio.AsyncRedisLock.name: f"{aio.AsyncRedisLock.name}, on one server"}
        tasks = [bar(row, named.get(row["client"])) for row in rows]
        made["tasks.svg"] = title, plots.bars(title, tasks)
    batches = [sections[key] for key in ("batch1", "batch100", "batch1000") if key in sections]
    if batches:
        title = "Locks per second, many at a time"
        batched = [
            bar(row, f"{row['name']}, {section['key'][5:]} at a time")
            for section in batches
            for row in section["rows"]
            if row["client"] in (FLOOR, OURS)
        ]
        made["batches.svg"] = title, plots.bars(title, batched)
    if data.get("turns"):
        title = "Milliseconds until a waiting process has a released lock"
        waits = [
            plots.Bar(
                row["name"] + ", on one server" * (row["masters"] == 1),
                row["p50_ms"],
                COLOURS.get(row["name"], "more"),
            )
            for row in data["turns"]
        ]
        made["turns.svg"] = title, plots.bars(title, waits)
    if data["faults"]:
        title = "Time for a lock while one server fails, 1 = healthy"
        ratios = []
        for kind in data["faults"]:
            row = fault_of(data, kind)
            for what, name, colour in (("p50", "median", "ours"), ("p99", "99 %", "other")):
                ratio = row[f"{what}_ratio"]
                label = f"{FAULT_NAMES[kind].split(' (')[0]}, {name}".replace("master", "server")
                ratios.append(
                    plots.Bar(label, ratio["median"], colour, ratio["low"], ratio["high"])
                )
        made["faults.svg"] = title, plots.bars(title, ratios)
    return made


def in_short(data: Data) -> list[str]:
    """What a user wants to know, in a sentence each; of what was measured only."""
    told = []
    with suppress(KeyError):
        ours, py, pottery = (row_of(data, "one", name)["p50_us"] / 1000 for name in (OURS, PY, PO))
        told.append(
            f"To take and release a lock on five servers, {OURS} needs {ours:.2g} ms, {PY} "
            f"{py:.2g} ms and {PO} {pottery:.2g} ms."
        )
    with suppress(KeyError):
        ours = row_of(data, "threads", with_threads(OURS, 64))["pairs_per_s"]["median"]
        times = row_of(data, "threads", with_threads(PY, 64))["ours_to_it"]["median"]
        told.append(
            f"With 64 threads on one client it makes {round(ours, -3):,.0f} locks a second, "
            f"{times:.0f} times as many as {PY}."
        )
    if data.get("turns"):
        waits = {row["name"]: row["p50_ms"] for row in data["turns"]}
        told.append(
            f"A process that waits for a lock has it {waits[OURS]:.2g} ms after its release, with "
            f"{PY} {waits[PY]:.0f} ms."
        )
    if data["faults"]:
        slowest = max(fault_of(data, kind)["slowest_ms"] for kind in data["faults"])
        told.append(f"While one server failed, the slowest call took {slowest:.0f} ms.")
    return told


def page(data: Data) -> str:
    """The page for users; its plots lie in `benchmarks/` beside it."""
    about = data["about"]
    parts = ["# Benchmarks", " ".join(in_short(data))]
    parts += [f"![{title}](benchmarks/{name})" for name, (title, _) in drawn(data).items()]
    version = about["built"].get(OURS, "").split(":")[0]
    parts.append(
        f"Measured on {about['date'].split()[0]} with {OURS} {version}; later changes are not in "
        f"these figures. Client and five servers ran on one machine with {about['cores']} cores, "
        "so there was no network between them. Locks were free, except where a process waits for "
        "one. Thin lines are the range of "
        f"{about['rounds']} rounds. The {BARE} only sends commands and counts answers: it shows "
        "what the machine can do."
    )
    parts.append(
        "`make bench` measures on your machine. [Measurements](measurements.md) has all clients, "
        "loads and figures."
    )
    return "\n\n".join(parts) + "\n"


# What fits on a page; the files have the rest.
SHOWN = ("", "pairs/s", "/ floor", "p50 us", "p99 us")
FAULTS_SHOWN = ("", "p50 us", "faulty / healthy", "slowest ms", "failed")


def some(
    shown: Sequence[str], head: Sequence[str], rows: Sequence[Sequence[str]]
) -> tuple[list[str], list[list[str]]]:
    """Only these columns; the first one of a name."""
    places = [head.index(name) for name in shown]
    return list(shown), [[row[place] for place in places] for row in rows]


def details(data: Data) -> str:
    """The page for people who change the code."""
    parts = [
        "# Measurements",
        "`make bench` writes this page and [Benchmarks](benchmarks.md). All clients meet the same "
        "servers in the same run, turn by turn with a bare C client (`bench/floor.c`) that parses "
        "nothing and has no rules: the *floor*. Rates drift with the machine; compare only ratios "
        "of one run.",
        "\n".join(f"- {line}" for line in about_lines(data["about"])),
        "## Targets",
        markdown(*targets(data)),
        "Ratios are medians of the rounds with their range. Not measured here: that memory and "
        "descriptors stay flat over many pairs and reconnects, which slow tests look after.",
        *this_machine(data),
    ]
    if data["sections"]:
        parts.append("## All rows")
        parts.append("[rows.csv](benchmarks/rows.csv) has more columns:")
        parts.append("\n".join(f"- {line}" for line in KEY))
    for section in data["sections"]:
        parts.append(f"### {section['title']}")
        parts.append(markdown(*some(SHOWN, HEAD, section_rows(section))))
    if data["faults"]:
        parts.append("### One of 5 masters at fault")
        rows = [row for kind, found in data["faults"].items() for row in fault_rows(kind, found)]
        parts.append(markdown(*some(FAULTS_SHOWN, FAULT_HEAD, rows)))
        parts.append(f"[faults.csv](benchmarks/faults.csv) has more columns. {FAULT_KEY}")
    if costs := cost_lines(data):
        parts.append("### Costs")
        parts.append("```text\n" + "\n".join(costs) + "\n```")
    parts.append("## Commands")
    parts.append(
        markdown(
            ["", ""],
            [
                ["`make bench`", "all of this"],
                ["`make bench-quick`", "the same, short and coarse; writes `build/bench`"],
                ["`make bench-instructions`", "instructions per pair; needs valgrind"],
                ["`.venv/bin/python bench/suite.py --only one,threads`", "some sections"],
                [
                    "`.venv/bin/python bench/compare.py --fault pause --rounds 7`",
                    "some clients beside each other",
                ],
                [
                    "`.venv/bin/python -m pytest bench --benchmark-histogram`",
                    "with pytest-benchmark",
                ],
            ],
        ).replace("---:", "---")
    )
    return "\n\n".join(parts) + "\n"


def write(data: Data, directory: Path) -> None:
    """Both pages, their plots, and files with every column."""
    pictures = directory / "benchmarks"
    pictures.mkdir(parents=True, exist_ok=True)
    for name, (_, svg) in drawn(data).items():
        (pictures / name).write_text(svg)
    rows = [
        [section["title"], *row] for section in data["sections"] for row in section_rows(section)
    ]
    faults = [row for kind, found in data["faults"].items() for row in fault_rows(kind, found)]
    for name, head, lines in (
        ("rows.csv", ["section", "client", *HEAD[1:]], rows),
        ("faults.csv", ["client", *FAULT_HEAD[1:]], faults),
    ):
        with (pictures / name).open("w", newline="") as file:
            csv.writer(file, lineterminator="\n").writerows([head, *lines])
    (directory / "benchmarks.md").write_text(page(data))
    (directory / "measurements.md").write_text(details(data))
