"""Prepare the package's page on PyPI, whose readers have no clone.

Run this in a disposable checkout, before the sdist is built. It writes a copy of the README with
absolute links and with the command that installs from PyPI, and changes pyproject.toml to name that
copy and the project's URLs.
"""

import argparse
import re
from pathlib import Path

COPY = "README-PyPI.md"
FROM_A_CLONE = re.compile(r"<!-- install\b.*?<!-- end of install -->", re.DOTALL)
FROM_PYPI = """\
It needs CPython 3.14 or 3.15. On a platform without a wheel, it also needs a C compiler.

```sh
pip install redlock-fast  # or: uv add redlock-fast
```"""
CODE_OR_RELATIVE_LINK = re.compile(
    r"```.*?```|`[^`]*`|(?P<text>!?\[[^\]]*\])\((?!\w+:|#)(?P<path>[^)]+)\)", re.DOTALL
)


def with_absolute_links(markdown: str, repository: str, commit: str) -> str:
    """Point relative links at GitHub's pages for the files, and images at the raw files."""

    def absolute(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        view = "raw" if match["text"].startswith("!") else "blob"
        return f"{match['text']}({repository}/{view}/{commit}/{match['path']})"

    return CODE_OR_RELATIVE_LINK.sub(absolute, markdown)


def main() -> None:
    """Write README-PyPI.md and update pyproject.toml, in the current folder."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("repository", help="the URL of the repository on GitHub")
    parser.add_argument("commit", help="the commit whose files the links show")
    args = parser.parse_args()
    readme = FROM_A_CLONE.sub(FROM_PYPI, Path("README.md").read_text("utf-8"))
    Path(COPY).write_text(with_absolute_links(readme, args.repository, args.commit), "utf-8")
    project = Path("pyproject.toml")
    text = project.read_text("utf-8").replace('readme = "README.md"', f'readme = "{COPY}"')
    files = f"{args.repository}/blob/{args.commit}"
    text += f"""
[project.urls]
Source = "{args.repository}"
Documentation = "{files}/README.md#documentation"
Changelog = "{files}/CHANGELOG.md"
"""
    project.write_text(text, "utf-8")


if __name__ == "__main__":
    main()
