"""The README's figures say what the benchmarks page says. `make bench` writes both."""

import re
from itertools import dropwhile, takewhile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
README, PAGE = ROOT / "README.md", ROOT / "docs/reference/benchmarks.md"


def rows(page, heading):
    """Return the cells of all tables under `heading`, without the first header row."""
    section = page.read_text("utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    lines = re.findall(r"^\|(.*)\|$", section, re.MULTILINE)[2:]
    return [[cell.strip() for cell in line.split("|")] for line in lines]


def line(label):
    """Return the text after the label of one of the lines at the top of the README."""
    return re.search(rf"^- \*\*{label}:\*\* (.*)", README.read_text("utf-8"), re.MULTILINE)[1]


def milliseconds(text):
    """The durations in a text."""
    found = re.findall(r"([\d.]+) (m?s)\b", text)
    return [float(number) * (1000 if unit == "s" else 1) for number, unit in found]


def numbers(cell):
    """The numbers in a cell, such as a median and the two ends of its range."""
    return [float(each.replace(",", "")) for each in re.findall(r"\d[\d,.]*", cell)]


def by_library(heading, load):
    """The rates of one load, in a table that names each load in the first of its rows."""
    first, *rest = dropwhile(lambda row: row[0] != load, rows(PAGE, heading))
    cells = {row[1]: row[2] for row in (first, *takewhile(lambda row: not row[0], rest))}
    return {name.removesuffix(" Lock"): cell for name, cell in cells.items()}


def measured():
    """For each row of the README in turn, the page's cell with each library's rate."""
    for callers in ("one thread", "32 threads", "100 tasks"):
        yield by_library("One server behind TLS, 1 ms away", callers)
    yield by_library("A web service", "0.5 ms of work, 8 connections")
    for heading in (
        "Five servers behind TLS, 0.5 to 5 ms away",
        "One thread, without network latency",
    ):
        last_table = {row[0]: row[1] for row in rows(PAGE, heading)}
        yield last_table | {"redlock_fast": last_table["redlock_fast, with-block"]}


def test_each_ratio_of_the_readme_is_the_quotient_of_two_rates_on_the_page():
    *shown, _hung = rows(README, "Speed")
    assert len(shown) <= 6
    for (_, _, rate, *comparisons), cells in zip(shown, measured(), strict=True):
        ours = numbers(cells["redlock_fast"])
        assert numbers(rate) == [pytest.approx(ours[0], rel=0.05)]
        for text in comparisons:
            factor, library = re.fullmatch(r"(?:([\d.]+)×|about equal to) (.+)", text).groups()
            theirs = numbers(cells[library.removesuffix(" Lock")])
            if factor:
                assert float(factor) == pytest.approx(ours[0] / theirs[0], rel=0.055)
            else:
                ranges_overlap = min(ours) <= max(theirs) and min(theirs) <= max(ours)
                assert ranges_overlap or ours[0] == pytest.approx(theirs[0], rel=0.1)


def test_the_line_on_five_servers_repeats_its_row():
    (row,) = (row for row in rows(README, "Speed") if row[0].startswith("five, TLS"))
    assert numbers(line("Five servers"))[0] == numbers(row[2])[0]
    assert all(cell in line("Five servers") for cell in row[3:])


def test_each_wait_of_the_readme_is_on_the_page():
    page = rows(PAGE, "Random arrivals on one name")
    lower_load = takewhile(lambda row: not row[0].startswith("70% use"), page)
    p99 = {row[0]: row[3] for row in lower_load}
    libraries = "redlock_fast", "redis-py", "redis-py, `sleep=0.01`"
    expected = [numbers(p99[library])[0] for library in libraries]
    assert milliseconds(line("A busy name")) == pytest.approx(expected, rel=0.055)


def test_the_times_beside_a_hung_server_are_on_the_page():
    slowest = {row[0]: row[2] for row in rows(PAGE, "Server failures") if row[1] == "paused"}
    expected = [numbers(slowest[name])[0] for name in ("redlock_fast", "redlock-py", "pottery")]
    _pause, *in_row = milliseconds(" ".join(rows(README, "Speed")[-1]))
    _pause, *in_line = milliseconds(line("A hung server"))
    assert in_row == pytest.approx(expected, rel=0.055)
    assert in_line == in_row[:2]


def test_the_gain_stated_for_users_of_redlock_py_is_on_the_page():
    failed = {row[0]: row[3] for row in rows(PAGE, "Server failures") if row[1] == "killed"}
    guide = (ROOT / "docs/reference/drop-ins.md").read_text("utf-8")
    assert "hundreds of redlock-py's calls, and none of this library's" in guide
    assert numbers(failed["redlock-py"])[0] >= 200
    assert failed["redlock_fast"] == "0"


def test_the_readme_names_the_machine_of_the_page():
    (machine,) = re.findall(r"^- Machine: (.+)", PAGE.read_text("utf-8"), re.MULTILINE)
    assert f"Measured on {machine}," in README.read_text("utf-8")


def test_the_published_run_had_every_library_that_the_manual_compares():
    page = PAGE.read_text("utf-8")
    assert "Not measured" not in page + (ROOT / "docs/internals/benchmarks.md").read_text("utf-8")
    packages = page.partition("\n- Packages:")[2].replace(" redis ", " redis-py ")
    compared = rows(ROOT / "docs/guides/migrating.md", "Compared with other clients")
    libraries = {row[0].split()[0] for row in compared}
    assert libraries
    assert libraries <= set(packages.split())
