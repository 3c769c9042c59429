"""The API pages, which docs/api.py writes, are current and can be read on GitHub."""

import importlib
import inspect
import re
import runpy
from functools import reduce
from pathlib import Path

import pytest

import redlock_fast.asyncio

ROOT = Path(__file__).parents[2]
PAGES = sorted((ROOT / "docs" / "reference").glob("api*.md"))
ENTRY = re.compile(r"^<!-- py:\w+ ([\w.]+).*\n#+ .*`(.+)`\n\n(?:```python3\n([^`]*)\n```)?", re.M)


def anchors(page):
    """Return the anchors that GitHub derives from a page's headings."""
    headings = re.findall(r"^#+ (.*)", page.read_text("utf-8"), re.M)
    return [re.sub(r"[^\w -]", "", each).lower().replace(" ", "-") for each in headings]


def test_the_pages_are_current():
    current = runpy.run_path(str(ROOT / "docs" / "api.py"))["current_pages"]()
    stale = [page.name for page in PAGES if page.read_text("utf-8") != current[page]]
    assert not stale, "run `make api-pages`, or `python docs/api.py`, and commit the result"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_a_page_has_no_sphinx_markup_and_its_links_work_on_github(page):
    text = page.read_text("utf-8")
    assert re.findall(r"```\{.*|[{:][\w:]+[}:]`.*", text) == []
    assert len(set(anchors(page))) == len(anchors(page))
    links = re.findall(r"\]\(([^)#]*)#?([^)]*)\)", text)
    assert links
    for path, anchor in links:
        assert anchor in ("", *anchors(page.parent / path if path else page)), path


def test_the_entries_match_the_compiled_package():
    """docs/api.py reads the sources, so it could miss what only a `.pxd` file or Cython adds."""
    entries = [entry for page in PAGES for entry in ENTRY.findall(page.read_text("utf-8"))]
    paths = {path for path, _, _ in entries}
    assert "redlock_fast.asyncio.Redlock.lock" in paths
    for section in (
        (ROOT / "docs/reference/api-testing.md").read_text("utf-8").split("<!-- py:")[1:]
    ):
        items = re.findall(r"^- `(?:@\w+ )?(\w+)[(:]", section, re.M)
        paths |= {f"{section.split()[1]}.{each}" for each in items}
    for path, name, signature in entries:
        module = importlib.import_module(path.removesuffix(f".{name}"))
        value = reduce(getattr, name.split("."), module)
        if inspect.isclass(value) and not issubclass(value, BaseException | tuple):
            for member in (f"{path}.{each}" for each in dir(value) if each[0] != "_"):
                assert {member, member.replace(".asyncio.", ".")} & paths
        if "def " in signature or ": " in signature:  # else, it is at most a class with its bases
            parameters = [each for each in inspect.signature(value).parameters if each != "self"]
            assert re.findall(r"(\w+): ", signature) == parameters, path
            assert signature.startswith("async ") == inspect.iscoroutinefunction(value), path


@pytest.mark.parametrize("name", ["Redlock", "Lock", "LockGroup"])
def test_the_asyncio_page_names_every_difference_in_the_signatures(name):
    """The page sends its readers to the sync entries, so those must hold for asyncio too."""

    def defaults(function):
        return {key: each.default for key, each in inspect.signature(function).parameters.items()}

    def listed(label):
        line = re.search(rf"^\*\*{label}.*?:\*\* (.*)", section, re.M)
        return re.findall(r"\[`(\w+)`\]", line[1]) if line else []

    page = (ROOT / "docs/reference/api-asyncio.md").read_text("utf-8")
    section = page.partition(f"### class `{name}`")[2].partition("### class")[0]
    sync, cls = getattr(redlock_fast, name), getattr(redlock_fast.asyncio, name)
    methods = {key: each for key, each in inspect.getmembers(cls, callable) if key[0] != "_"}
    awaited = [key for key, each in methods.items() if inspect.iscoroutinefunction(each)]
    assert listed("Methods to await") == awaited
    if name == "Redlock":
        assert defaults(cls) == defaults(sync)
        del methods["aclose"]
    for key, method in methods.items():
        more = {"cancel": True} if key in listed("Methods for `async with`") else {}
        assert defaults(method) == defaults(getattr(sync, key)) | more, key
