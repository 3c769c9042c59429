"""Render the results of pytest-benchmark as one table."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from bench.report.plots import rounded

LEGEND = """\
A lock is acquire, extend if stated, and release; or one refused attempt on a held name.
Relative: to the best other Python library. Spread: the interquartile range of a row's rounds.
Rows run one by one, so use an idle machine."""


def table(results: Sequence[Mapping[str, Any]]) -> str:
    """One row for each library in each setup. `--benchmark-compare` adds the change in its rate."""
    saved = {result["fullname"]: result["ops"] for result in results if result["path"]}
    groups: dict[str, list[Mapping[str, Any]]] = {}
    for result in results:
        if not result["path"]:
            groups.setdefault(result["group"], []).append(result)
    rows = [["Setup", "Library", "Locks/s", "Relative", "Spread", "Change" if saved else ""]]
    for setup, group in groups.items():
        peer = max((one["ops"] for one in group if one["extra_info"]["peer"]), default=0)
        for one in sorted(group, key=lambda one: -one["ops"]):
            before, failed = saved.get(one["fullname"]), one["extra_info"]["failed"]
            rows.append(
                [
                    setup,
                    one["extra_info"]["library"] + (f" ({failed} failed)" if failed else ""),
                    rounded(one["ops"]),
                    f"{one['ops'] / peer:.2f}" if peer else "",
                    f"{one['iqr'] / one['median']:.0%}",
                    f"{one['ops'] / before - 1:+.0%}" if before else "",
                ]
            )
            setup = ""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [
        "  ".join([*map(str.ljust, row[:2], widths), *map(str.rjust, row[2:], widths[2:])]).rstrip()
        for row in rows
    ]
    rule = "-" * len(lines[0])
    return "\n".join([lines[0], rule, *lines[1:], rule, LEGEND])
