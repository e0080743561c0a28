"""Redirect links to source files to the pages that the build generates from them.

The repository lacks the generated pages, so the manual links a name to the file that defines it.
"""

from __future__ import annotations

import inspect
import os
import re
from functools import cache
from pathlib import Path
from typing import Any

import asgrad as ag
from asgrad._base.catalog import catalogue
from asgrad.memory import schemes
from asgrad.methods.recipes.parser import component_packages

_DOCS = Path(__file__).resolve().parent
_SOURCE_LINK = re.compile(r"\[([^\[\]]+)\]\(([^):]+\.py)\)")
_CHANGELOG_LINK = re.compile(r"\]\((?:\.\./)+CHANGELOG\.md")


def find_source(target: Any) -> str:
    """Return the file that defines a class or module, relative to the repository."""
    path = Path(inspect.getfile(target)).relative_to(Path(ag.__file__).parent)
    return f"src/asgrad/{path.as_posix()}"


def redirect(app: Any, page: str, source: list[str]) -> None:
    """Rewrite the links in a page's text, `source[0]`. Files outside `src` become downloads."""

    def rewrite(link: re.Match[str]) -> str:
        target = _find_page((_DOCS / page).parent, *link.groups())
        return f"[{link[1]}](/api/{target}.md)" if target else link[0]

    source[0] = _SOURCE_LINK.sub(rewrite, source[0])
    source[0] = _CHANGELOG_LINK.sub("](/changelog.md", source[0])


def make_source_pages() -> dict[str, str]:
    """Return a page with the code of each linked module that has no other page, by file name."""
    targets = {
        _find_page(page.parent, text, path)
        for page in _DOCS.rglob("*.md")
        for text, path in _SOURCE_LINK.findall(page.read_text("utf-8"))
    }
    return {
        f"{target}.md": f"---\norphan: true\n---\n\n# `{Path(target).name}.py`\n\n"
        f"Source of `{target}.py`:\n\n```{{literalinclude}} /../{target}.py\n```\n"
        for target in targets
        if target and target.startswith("src/")
    }


def _find_page(folder: Path, text: str, path: str) -> str | None:
    """Return the generated page for a link in `folder`, relative to the API reference."""
    file = Path(os.path.relpath(folder / path, _DOCS.parent)).as_posix()
    pages = _list_pages().get(file, {})
    if len(pages) == 1:
        return next(iter(pages.values()))
    source_page = file.removesuffix(".py") if file.startswith("src/") else None
    # The link's text decides between the components of one file.
    return pages.get(text.strip("`+"), source_page)


@cache
def _list_pages() -> dict[str, dict[str, str]]:
    """Return the generated pages, by source file and component name."""
    pages = {
        "docs/catalog.py": {"": "catalog"},
        "docs/gallery.py": {"": "gallery/index"},
        "docs/reference.py": {"": "index"},
        "src/asgrad/cli/app.py": {"": "commands/index"},
    }
    for package in (*component_packages().values(), ag.times, ag.graphs, schemes):
        folder = package.__name__.rpartition(".")[2]
        pages[find_source(package)] = {"": f"{folder}/index"}
        for name, cls in catalogue(package).items():
            pages.setdefault(find_source(cls), {})[name] = f"{folder}/{name}"
    return pages
