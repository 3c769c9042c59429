"""How Sphinx makes the site: `make docs`. Nothing is fetched while it runs."""

from __future__ import annotations

import importlib.metadata
import re
from typing import Any

from sphinx.application import Sphinx
from sphinx.ext.napoleon import Config, GoogleDocstring

project = "redlock_fast"
author = "redlock_fast contributors"
copyright = author  # noqa: A001 - Sphinx's name for it
release = version = importlib.metadata.version("redlock-fast")

extensions = ["myst_parser", "sphinx.ext.autodoc"]
myst_heading_anchors = 3

smartquotes_action = "D"  # only dashes: quotes are part of what is said
nitpicky = True

# In a docstring, `code` becomes a link if it names something in the reference.
default_role = "py:obj"
nitpick_ignore_regex = [("py:(obj|class|data|exc)", ".*")]
autodoc_docstring_signature = False
autodoc_member_order = "groupwise"
autodoc_typehints = "none"  # they would triple the length of most signatures
add_module_names = False
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["_static"]
html_css_files = ["site.css"]
html_use_index = html_domain_indices = False  # the search does better
html_copy_source = False
html_show_sphinx = False


def format_docstring(_app: Sphinx, *event: Any) -> None:
    """Convert a docstring to reStructuredText.

    As an extension, napoleon would take the text before a property's first colon for its type.
    """
    lines = event[-1]
    text = "\n".join(lines)
    # Indented examples are left out: those of the guides are complete, and tests run them.
    text = re.sub(r"^(\S.*\n)\n(    .*\n)+", r"\1", text, flags=re.MULTILINE)
    style = Config(napoleon_use_ivar=True, napoleon_use_param=False, napoleon_use_rtype=False)
    lines[:] = GoogleDocstring(text, style, what="function").lines()


def setup(app: Sphinx) -> None:
    """Sphinx calls this."""
    app.connect("autodoc-process-docstring", format_docstring)
