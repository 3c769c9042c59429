"""How Sphinx makes the site: `make docs`. Nothing is fetched while it runs."""

from __future__ import annotations

import importlib.metadata

project = "redlock_fast"
author = "redlock_fast contributors"
copyright = author  # noqa: A001 - Sphinx's name for it
release = version = importlib.metadata.version("redlock-fast")

extensions = ["myst_parser"]
myst_heading_anchors = 3

smartquotes = False  # quotes are part of what is said
nitpicky = True

html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["_static"]
html_css_files = ["site.css"]
html_use_index = html_domain_indices = False  # the search and one page of reference do better
html_copy_source = False
html_show_sphinx = False
