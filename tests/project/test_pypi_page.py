"""docs/pypi.py turns the README into a page for PyPI, whose readers have no clone."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
REPOSITORY = "https://example.org/owner/name"
UNCHANGED = "[a](https://example.com) [b](#speed) `c[0](d)`\n```python\ne[0](f)\n```\n"


def test_the_page_installs_from_pypi_and_links_to_files_of_the_repository(tmp_path):
    readme = (ROOT / "README.md").read_text("utf-8")
    (tmp_path / "README.md").write_text(readme + UNCHANGED, "utf-8")
    # docs/pypi.py adds [project.urls]. A released sdist already has that table, so remove it first.
    settings = (ROOT / "pyproject.toml").read_text("utf-8").partition("[project.urls]")[0]
    (tmp_path / "pyproject.toml").write_text(settings, "utf-8")
    subprocess.check_call([sys.executable, ROOT / "docs/pypi.py", REPOSITORY, "c0de"], cwd=tmp_path)
    project = tomllib.loads((tmp_path / "pyproject.toml").read_text("utf-8"))["project"]
    page = (tmp_path / project["readme"]).read_text("utf-8")

    assert "pip install redlock-fast" in page
    assert not re.search(
        r"not (yet )?on PyPI|need a clone|pip install (-v )?\.|<!-- (end|inst)", page
    )
    assert page.endswith(UNCHANGED)
    assert project["urls"].pop("Source") == REPOSITORY
    links = re.findall(r"\]\((.*?)\)", page.removesuffix(UNCHANGED))
    assert len(links) == readme.count("](")
    for link in (*links, *project["urls"].values()):
        start, _, path = link.partition("/c0de/")
        assert start == f"{REPOSITORY}/{'raw' if link.endswith('.svg') else 'blob'}"
        assert (ROOT / path.partition("#")[0]).is_file()
