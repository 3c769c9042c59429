"""Sphinx configuration for `make docs`. The build needs no network access."""

from __future__ import annotations

import importlib.metadata
import re
from typing import Any

from sphinx.application import Sphinx
from sphinx.ext.napoleon import Config, GoogleDocstring

project = "redlock_fast"
author = "redlock_fast contributors"
copyright = author  # noqa: A001 - Sphinx requires this name
release = version = importlib.metadata.version("redlock-fast")

extensions = ["myst_parser", "sphinx.ext.autodoc"]
myst_heading_anchors = 3

smartquotes_action = "D"  # convert only dashes, because quotes are meant literally
nitpicky = True

# In a docstring, `code` becomes a link if it names something in the reference.
default_role = "py:obj"
nitpick_ignore_regex = [("py:(obj|class|data|exc)", ".*")]
autodoc_docstring_signature = False
autodoc_member_order = "groupwise"
autodoc_typehints = "none"  # type hints would triple the length of most signatures
add_module_names = False
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["_static"]
html_css_files = ["site.css"]
html_use_index = html_domain_indices = False  # the search is more useful than index pages
html_copy_source = False
html_show_sphinx = False


def format_docstring(_app: Sphinx, *event: Any) -> None:
    """Convert a Google-style docstring to reStructuredText.

    This calls napoleon directly. Enabled as a Sphinx extension, it would misread the text before
    the first colon of a property's docstring as the property's type.
    """
    lines = event[-1]
    text = "\n".join(lines)
    # Drop indented examples. The guides have complete examples, which the tests run.
    text = re.sub(r"^(\S.*\n)\n(    .*\n)+", r"\1", text, flags=re.MULTILINE)
    style = Config(napoleon_use_ivar=True, napoleon_use_param=False, napoleon_use_rtype=False)
    lines[:] = GoogleDocstring(text, style, what="function").lines()


def setup(app: Sphinx) -> None:
    """Register the docstring converter. Sphinx calls this at startup."""
    app.connect("autodoc-process-docstring", format_docstring)
