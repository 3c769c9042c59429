"""Write the table of the README's section "Speed"."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from bench.harness.section import median
from bench.report.page import two_digits
from bench.report.results import ROOT, Section, headlines

README = ROOT / "README.md"
HEAD = "| Servers | Callers | Rate, beside the fastest other Python library |\n|---|---|---|\n"
"""The rows come from different runs, whose absolute rates cannot be compared."""
_TABLE = re.compile(r"(^## Speed\n(?:(?![|#]).*\n)*)(?:\|.*\n)+", re.MULTILINE)


def with_table(text: str, sections: Sequence[Section]) -> str:
    """The text of the README, with a row for each `Headline`."""
    table = HEAD
    for item in headlines(sections):
        compared = f"{two_digits(median(item.ratio))} times {item.peer}"
        table += f"| {item.servers} | {item.callers} | {compared} |\n"
    text, found = _TABLE.subn(lambda match: match[1] + table, text, count=1)
    if not found:
        raise ValueError('README.md has no table under the heading "Speed"')
    return text


def write(path: Path, sections: Sequence[Section]) -> None:
    """Write the README to `path`, with a new table."""
    path.write_text(with_table(README.read_text("utf-8"), sections), "utf-8")
