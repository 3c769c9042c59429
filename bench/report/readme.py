"""Write the table of the README's section "Speed"."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from bench.harness.section import median
from bench.report.plots import rounded
from bench.report.results import ROOT, Section, headlines

README = ROOT / "README.md"
HEAD = """\
| Servers | Callers | Locks/s | Beside the usual library | Beside the fastest other |
|---|---|--:|---|---|
"""
_TABLE = re.compile(r"(^## Speed\n(?:(?![|#]).*\n)*)(?:\|.*\n)+", re.MULTILINE)


def compared(rate: float, library: str, its_rates: list[float]) -> str:
    """A table cell with our rate as a multiple of another library's."""
    if not median(its_rates):
        return f"no result for {library}"
    ratio = rate / median(its_rates)
    return f"{ratio:.{0 if ratio >= 20 else 1 if ratio >= 2 else 2}f}× {library}"


def with_table(text: str, sections: Sequence[Section]) -> str:
    """The text of the README, with a row for each `Headline`."""
    table = HEAD
    for item in headlines(sections):
        rate = median(item.rates)
        usual = compared(rate, item.usual.removesuffix(" Lock"), item.usual_rates)
        fastest = compared(rate, item.fastest, item.fastest_rates)
        table += f"| {item.servers} | {item.callers} | {rounded(rate)} | {usual} | {fastest} |\n"
    text, found = _TABLE.subn(lambda match: match[1] + table, text, count=1)
    if not found:
        raise ValueError('README.md has no table under the heading "Speed"')
    return text


def write(path: Path, sections: Sequence[Section]) -> None:
    """Write the README to `path`, with a new table."""
    path.write_text(with_table(README.read_text("utf-8"), sections), "utf-8")
