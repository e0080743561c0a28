"""Sphinx configuration for `make docs`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent))

import docstrings
import entries
import gallery
import links
import reference

import asgrad

project = "asgrad"
release = asgrad.__version__
copyright = "the authors of asgrad, Apache-2.0"
extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.autosummary",
    "sphinx.ext.napoleon",
    "sphinx.ext.viewcode",
]
exclude_patterns = ["_build"]
html_theme = "furo"
html_title = "asgrad"
html_static_path = ["_static"]
html_css_files = ["code.css"]
html_show_sphinx = False
myst_enable_extensions = ["dollarmath"]
myst_heading_anchors = 3
autodoc_typehints = "none"
autodoc_class_signature = "mixed"
autodoc_member_order = "bysource"
autosummary_generate = False
toc_object_entries_show_parents = "hide"
suppress_warnings = ["ref.python"]  # types in docstrings are prose, not cross-references
napoleon_google_docstring = False
napoleon_use_rtype = False
napoleon_use_ivar = True


def setup(app: Any) -> None:
    """Generate the API reference and the gallery before the build, and check the entries."""
    api = Path(app.srcdir, "api")
    app.connect("builder-inited", lambda app: reference.write(api))
    app.connect("builder-inited", lambda app: gallery.write(api / "gallery"))
    app.connect("source-read", links.redirect)
    app.connect("autodoc-process-docstring", docstrings.process, priority=100)
    app.connect("env-check-consistency", entries.check)
