"""The README's speed table says what the benchmarks page says. `make bench` writes both."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
README, PAGE = ROOT / "README.md", ROOT / "docs/reference/benchmarks.md"


def rows(page, heading):
    """The cells of the table under a heading, without its head."""
    section = page.read_text("utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    lines = re.findall(r"^\|(.*)\|$", section, re.MULTILINE)[2:]
    return [[cell.strip() for cell in line.split("|")] for line in lines]


def test_each_ratio_of_the_readme_is_on_the_page_with_its_load_and_peer():
    measured = [
        [servers, callers, f"{ratio.split()[0]} times {peer}"]
        for servers, callers, _, peer, _, ratio in rows(PAGE, "Beside the fastest other library")
    ]
    assert measured
    assert rows(README, "Speed") == measured
    assert len(re.findall(r"\d times\s", README.read_text("utf-8"))) == len(measured)


def test_the_published_run_had_every_library_that_the_readme_compares():
    page = PAGE.read_text("utf-8")
    assert "Not measured" not in page
    packages = page.partition("\n- Packages:")[2].replace(" redis ", " redis-py ")
    libraries = {row[0].split()[0] for row in rows(README, "Compared with other clients")}
    assert libraries
    assert libraries <= set(packages.split())
