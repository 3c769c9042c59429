"""Each numbered rule stands on one page, and the code and guards that it names exist."""

import re
from pathlib import Path

import pytest
from simulation.planted_bugs import MUTANTS

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "src" / "redlock_fast"
SUFFIXES = (".py", ".pyx", ".pxi", ".pxd")
NUMBERS = {
    "safety.md": [1, 2, 3, 7, 8, 11, 14, 15, 16, 17, 18, 19, 20],
    "internals/availability.md": [4, 5, 6, 9, 10, 12, 13],
}


def rules_of(page: str) -> list[tuple[int, str]]:
    """Return the number and text of each rule on a page."""
    text = (ROOT / "docs" / page).read_text("utf-8")
    found = re.findall(r"^#+ (\d+)\. (.*?)(?=^#+ |\Z)", text, re.MULTILINE | re.DOTALL)
    return [(int(number), body) for number, body in found]


def names_after(label: str, rule: str) -> list[str]:
    """Return the names in backticks or quotes between a label and the next label."""
    part = rule.partition(f"*{label}:*")[2].partition("*")[0]
    return [match[2] for match in re.finditer(r'([`"])(.+?)\1', part)]


def is_defined(name: str, sources: dict[Path, str]) -> bool:
    """Is this a folder, a module, a class, or a function of a class or module?"""
    if name.startswith("_"):
        return PACKAGE / name in {*(p.with_suffix("") for p in sources), *PACKAGE.glob("*/**/")}
    owner, _, function = name.partition(".")
    if owner.islower():
        bodies, indent = [text for path, text in sources.items() if path.stem == owner], ""
    else:
        pattern = re.compile(rf"^(?:cdef )?class {owner}\b.*\n(?:(?: .*)?\n)*", re.MULTILINE)
        defining = [text for text in sources.values() if f"class {owner}" in text]
        bodies, indent = [body for text in defining for body in pattern.findall(text)], "    "
    definition = rf"^{indent}(?:cp|c)?def [^(\n]*\b{function}\("
    return any(not function or re.search(definition, body, re.MULTILINE) for body in bodies)


@pytest.mark.parametrize("page", NUMBERS)
def test_each_rule_keeps_its_number_and_its_page(page: str) -> None:
    assert [number for number, _ in rules_of(page)] == NUMBERS[page]


def test_the_design_page_lists_every_rule_by_its_title() -> None:
    page = (ROOT / "docs" / "design.md").read_text("utf-8")
    listed = re.findall(r"^\| \[(\d+)\]\(([^#]+)#.*\) \| (.*)\. \|$", page, re.MULTILINE)
    assert listed == [
        (str(number), name, rule.partition("\n")[0])
        for name in NUMBERS
        for number, rule in rules_of(name)
    ]


@pytest.mark.parametrize("page", NUMBERS)
def test_each_rule_says_what_would_break_and_names_code_that_exists(page: str) -> None:
    sources = {p: p.read_text("utf-8") for p in PACKAGE.rglob("*") if p.suffix in SUFFIXES}
    for number, rule in rules_of(page):
        names = names_after("Code", rule)
        assert "*Without it*" in rule, number
        assert names, number
        assert [name for name in names if not is_defined(name, sources)] == [], number


def test_each_safety_rule_names_tests_planted_bugs_or_model_rows_that_exist() -> None:
    guards = {mutant.what for mutant in MUTANTS}
    guards.update(re.findall(r"\| `(.+?)` \|", (ROOT / "spec" / "README.md").read_text("utf-8")))
    for path in (ROOT / "tests").rglob("test_*.py"):
        guards.update(re.findall(r"def (test_\w+)\(", path.read_text("utf-8")))
    for number, rule in rules_of("safety.md"):
        names = names_after("Guards", rule)
        assert names, number
        assert [name for name in names if name not in guards] == [], number
