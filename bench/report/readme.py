"""Write the tables of the README's section "Speed"."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from bench.harness.section import Headline, Item, Table, median
from bench.report.results import ROOT, Section

README = ROOT / "README.md"
HEAD = """\
| Servers | Callers | Locks/s | Compared with the usual library | With the fastest other |
|---|---|--:|---|---|
"""
NOISE = 1.1
"""Two rates are about equal if the higher is less than this multiple of the lower."""
_SECTION = re.compile(
    r"""
    ^\#\#\ Speed\n
    (?P<rates_caption> (?:(?![|\#]).*\n)+ )  (?:\|.*\n)+
    (?P<waits_caption> (?:(?![|\#]).*\n)+ )  (?:\|.*\n)+
    \nMeasured\ on\ .*\n
    """,
    re.MULTILINE | re.VERBOSE,
)


def two_digits(value: float) -> str:
    """Format a value with two significant digits, such as 6,500 or 2.0."""
    short = float(f"{value:.2g}")
    return f"{short:,.0f}" if short >= 10 else f"{short:#.2g}"


def compared(rates: list[float], library: str, its_rates: list[float]) -> str:
    """A table cell with our rate as a multiple of another library's."""
    if not median(its_rates):
        return f"no result for {library}"
    ratio = median(rates) / median(its_rates)
    won = sum(ours > theirs for ours, theirs in zip(rates, its_rates, strict=True)) / len(rates)
    if 1 / NOISE < ratio < NOISE or 0.25 < won < 0.75:
        return f"about equal to {library}"
    return f"{two_digits(ratio)}× {library}"


def machine(sections: Sequence[Section]) -> str:
    """A sentence that says where these sections were measured."""
    hardware, python, server = (
        " or ".join(sorted({each.environment[fact] for each in sections}))
        for fact in ("Machine", "Python", "Server")
    )
    return f"Measured on {hardware}, with {python} and {server}."


def rates_table(items: Sequence[Item]) -> str:
    """The first table, with a row for each `Headline`."""
    table, above = HEAD, ""
    for item in (i for i in items if isinstance(i, Headline)):
        cells = (
            "" if item.servers == above else item.servers,
            item.callers,
            two_digits(median(item.rates)),
            compared(item.rates, item.usual.removesuffix(" Lock"), item.usual_rates),
            compared(item.rates, item.fastest, item.fastest_rates),
        )
        table, above = f"{table}| {' | '.join(cells)} |\n", item.servers
    return table


def waits_table(items: Sequence[Item]) -> str:
    """The second table. If it was not measured, a placeholder keeps its place for the next run."""
    tables = (item for item in items if isinstance(item, Table) and item.readme)
    table = next(tables, Table(["Not measured"], []))
    head, *rows = (f"| {' | '.join(row)} |\n" for row in (table.head, *table.rows))
    return f"{head}|---|{'--:|' * (len(table.head) - 1)}\n{''.join(rows)}"


def with_tables(text: str, sections: Sequence[Section]) -> str:
    """The text of the README, with a new table below each of its two captions."""
    old = _SECTION.search(text)
    if not old:
        raise ValueError('README.md needs two tables and "Measured on" under the heading "Speed"')
    items = [item for section in sections for item in section.items]
    rates = old["rates_caption"] + rates_table(items)
    waits = old["waits_caption"] + waits_table(items)
    return text.replace(old[0], f"## Speed\n{rates}{waits}\n{machine(sections)}\n")


def write(path: Path, sections: Sequence[Section]) -> None:
    """Write the README to `path`, with new tables."""
    path.write_text(with_tables(README.read_text("utf-8"), sections), "utf-8")
