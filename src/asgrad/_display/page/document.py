"""Assemble and write the HTML report.

The report embeds everything, including Plotly, and its Content Security Policy blocks network
requests. The library and the figure data are compressed: this saves two thirds of their size and
keeps their contents from being parsed as HTML.
"""

from __future__ import annotations

import base64
import json
import re
import zlib
from collections.abc import Callable
from functools import lru_cache
from html import escape
from importlib.util import find_spec
from pathlib import Path

from asgrad._base.atomic_folders import REPORT_FILE
from asgrad._base.files import explain_write_errors, write_text
from asgrad._display.labels import client_names
from asgrad._display.page.components import Section, render_image
from asgrad._display.page.context import ReportContext
from asgrad._display.page.sections import make_sections
from asgrad.errors import AsgradError, warn_on_error

_MARK = '<meta name="generator" content="asgrad">'
"""Marks a file as an asgrad report, which may be overwritten."""
_POLICY = (
    "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; img-src data: blob:"
)
_LICENSE = "Charts: plotly.js, © Plotly, Inc., MIT license."


def write_report_if_available(folder: Path, render: Callable[[], str]) -> None:
    """Write what `render` returns to report.html in a run's `folder`, if Plotly is installed.

    Errors become warnings, so that a failed report does not fail the run.
    """
    if find_spec("plotly") is not None:
        with warn_on_error("the run was saved, but its report could not be written"):
            write_report(folder / REPORT_FILE, render)


def write_report(target: Path, render: Callable[[], str]) -> None:
    """Write what `render` returns to `target`, unless another kind of file exists there."""
    with explain_write_errors(f"report {target}"):
        if target.is_symlink() or (target.exists() and not _is_report(target)):
            raise AsgradError(
                f"report: {target} exists and is not an asgrad report, so it was not "
                "overwritten. Choose another name with --out (path=...)."
            )
        # File paths in the text may contain surrogates, which UTF-8 cannot encode.
        write_text(target, render().encode("utf-8", "replace").decode())


def _is_report(path: Path) -> bool:
    """Return True if the file is a report written by asgrad."""
    if not path.is_file():
        return False
    with open(path, "rb") as file:
        return _MARK.encode() in file.read(1000)


def render_page(context: ReportContext) -> str:
    """Return the report as an HTML document."""
    png = b"" if context.paper else context.draw_summary()  # a paper has its own figure
    with client_names(context.has_clients):
        sections = make_sections(context)
        return render_document(context.title, context.folder, context.summary, sections, png)


def render_document(
    title: str, folder: Path | None, paragraphs: list[str], present: list[Section], png: bytes = b""
) -> str:
    """Return an HTML document with summary `paragraphs`, their `png` and the sections `present`."""
    sections = {f"s{i}": section for i, section in enumerate(present)}
    links = "".join(f'<a href="#{name}">{escape(s.title)}</a>' for name, s in sections.items())
    # Prevent line breaks inside numbers such as 1.2e-03.
    summary = "".join(f"<p>{escape(paragraph)}</p>" for paragraph in paragraphs)
    summary = re.sub(r"(?<=\de)-(?=\d)", "-&NoBreak;", summary)
    image = render_image(png, "Summary figure; the results below give its numbers") if png else ""
    body = "".join(section.render(name) for name, section in sections.items())
    title = escape(title)
    location = str(folder) if folder else "created in Python"
    return f"""<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
{_MARK}
<meta http-equiv="Content-Security-Policy" content="{_POLICY}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title}</title>
<style>{_read_asset("page.css")}</style>
</head>
<body>
<header><div><h1>{title}</h1><p class="location">{escape(location)}</p></div>
<button type="button" id="theme" hidden>Dark</button></header>
<main>
<nav aria-label="sections">{links}</nav>
<div id="answer">{summary}</div>{image}
<p id="error" role="status"><noscript>The charts require JavaScript.</noscript></p>
{body}
</main>
<footer>{_LICENSE}</footer>
<script type="text/plain" id="figures">{_compress(_serialize_figures(sections))}</script>
<script type="text/plain" id="library">{_load_plotly()}</script>
<script>{"".join(map(_read_asset, ("gantt.js", "zoom.js", "download.js", "page.js")))}</script>
</body>
</html>
"""


def _serialize_figures(sections: dict[str, Section]) -> str:
    """Return the figures of all charts as JSON, keyed by element ID."""
    figures = {
        f"{name}-{i}": {key: {"alt": view.alt, **view.figure} for key, view in chart.views.items()}
        for name, section in sections.items()
        for i, chart in enumerate(section.charts)
    }
    return json.dumps(figures, separators=(",", ":"), allow_nan=False)


def _compress(text: str) -> str:
    """Compress and Base64-encode a string. Compression is light, because the run waits for it."""
    return base64.b64encode(zlib.compress(text.encode(), 3)).decode()


@lru_cache(maxsize=1)
def _load_plotly() -> str:
    """Return plotly.js, compressed."""
    from plotly.offline import get_plotlyjs

    return _compress(get_plotlyjs())


def _read_asset(name: str) -> str:
    """Return the contents of a script or style sheet in this package."""
    return (Path(__file__).parent / name).read_text(encoding="utf-8")
