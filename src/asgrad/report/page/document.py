"""The whole page: what is written, and where.

The page holds all it needs, Plotly's library too; nothing is fetched, which its policy forbids a
browser as well. Library and figures are deflated: they are two thirds smaller, and no text in them
can be taken for HTML.
"""

from __future__ import annotations

import base64
import json
import re
import zlib
from functools import lru_cache
from html import escape
from importlib.util import find_spec
from pathlib import Path

from asgrad._runs.flower_folder import is_flower_run
from asgrad._runs.load import load_traced_run
from asgrad._utils.files import REPORT_FILE, write_error, write_text
from asgrad.errors import AsgradError, ArgumentTypeError, check_path, short_repr, warn_on_error
from asgrad.report.page.components import Section
from asgrad.report.page.context import Run, ReportContext
from asgrad.report.page.sections import SECTIONS
from asgrad.report.page.sections.summary import summarize

_MARK = '<meta name="generator" content="asgrad">'
"""By which a page of ours is told from somebody else's file."""
_POLICY = (
    "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; img-src data: blob:"
)
_LICENSE = "Charts: plotly.js, © Plotly, Inc., MIT license."


def write_page(run: Run | str | Path, path: str | Path | None = None) -> Path:
    """Write a run as one HTML page that opens anywhere, without a network.

    Parameters
    ----------
    run : Comparison, Training, Trace, or path
        A path is the folder of a finished comparison or training, or of a trace.
    path : path, optional
        Where the page goes; by default report.html in the run's folder. A page that is there is
        replaced, any other file is left as it is.

    Returns
    -------
    Path
        Where it stands.

    Raises
    ------
    AsgradError
        If Plotly is not installed, there is no such run, or the page cannot be written.
    """
    if path is not None:
        check_path("report", "path", path)
    if find_spec("plotly") is None:
        raise AsgradError("the report needs Plotly: pip install 'asgrad[report]'.")
    folder: Path | None = None
    found: Run
    if isinstance(run, str | Path):
        folder = Path(run).expanduser()
        if folder.name in ("", ".."):  # it is called by its name
            folder = folder.resolve()
        found, target = load_traced_run(folder), folder / REPORT_FILE if path is None else Path(path)
        if is_flower_run(folder) and path is None and target.is_file():
            return target  # the run has written it, and knew more than its trace says
    elif isinstance(run, Run):
        if path is None:
            raise AsgradError("report: a run that is no folder needs path, the name of a file.")
        found, target = run, Path(path)
    else:
        raise ArgumentTypeError(f"report: run must be a run or its folder, got {short_repr(run)}.")
    target = target.expanduser()
    _write(found, folder, target)
    return target


def write_page_if_available(run: Run, folder: Path) -> None:
    """Put the page into the folder of a run that has just been written, if Plotly is installed.

    The run is worth more than its page: whatever goes wrong is a warning.
    """
    if find_spec("plotly") is None:
        return
    with warn_on_error("the run is written, but not its page"):
        _write(run, folder, folder / REPORT_FILE)


def _write(run: Run, folder: Path | None, target: Path) -> None:
    """Write the page; somebody else's file is left as it is."""
    try:
        if target.is_symlink() or (target.exists() and not _is_ours(target)):
            raise AsgradError(
                f"{target} exists and is no report of asgrad; it is left as it is. Choose another "
                "name with --out (path=...)."
            )
        text = render_page(ReportContext.of(run, folder))
        # A path may hold what no Unicode text can.
        write_text(target, text.encode("utf-8", "replace").decode())
    except OSError as error:
        raise write_error(f"report {target}", error) from error


def _is_ours(path: Path) -> bool:
    """Say whether a file is a page that asgrad wrote."""
    if not path.is_file():
        return False
    with open(path, "rb") as file:
        return _MARK.encode() in file.read(1000)


def render_page(subject: ReportContext) -> str:
    """Return the page."""
    made = [section for make in SECTIONS if (section := make(subject)) is not None]
    sections = {f"s{i}": section for i, section in enumerate(made)}
    links = "".join(f'<a href="#{name}">{escape(s.title)}</a>' for name, s in sections.items())
    # A browser would end a line within 1.2e-03.
    said = "".join(f"<p>{escape(each)}</p>" for each in summarize(subject))
    said = re.sub(r"(?<=\de)-(?=\d)", "-&NoBreak;", said)
    body = "".join(section.render(name) for name, section in sections.items())
    title = escape(subject.title)
    place = str(subject.folder) if subject.folder else "made in Python"
    return f"""<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
{_MARK}
<meta http-equiv="Content-Security-Policy" content="{_POLICY}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title}</title>
<style>{_file("page.css")}</style>
</head>
<body>
<header><div><h1>{title}</h1><p class="place">{escape(place)}</p></div>
<button type="button" id="theme" hidden>Dark</button></header>
<main>
<div id="answer">{said}</div>
<nav aria-label="sections">{links}</nav>
<p id="trouble" role="status"><noscript>Charts need JavaScript; the tables do not.</noscript></p>
{body}
</main>
<footer>{_LICENSE}</footer>
<script type="text/plain" id="figures">{_packed(_figures(sections))}</script>
<script type="text/plain" id="library">{_library()}</script>
<script>{_file("gantt.js")}{_file("zoom.js")}{_file("page.js")}</script>
</body>
</html>
"""


def _figures(sections: dict[str, Section]) -> str:
    """Return the figures of all charts by the names of their places, as JSON."""
    figures = {
        f"{name}-{i}": {key: {"alt": view.alt, **view.figure} for key, view in chart.views.items()}
        for name, section in sections.items()
        for i, chart in enumerate(section.charts)
    }
    return json.dumps(figures, separators=(",", ":"), allow_nan=False)


def _packed(text: str) -> str:
    """Return a text deflated, in letters; the quick way, since a run waits for its page."""
    return base64.b64encode(zlib.compress(text.encode(), 3)).decode()


@lru_cache(maxsize=1)
def _library() -> str:
    """Return Plotly's library for browsers."""
    from plotly.offline import get_plotlyjs

    return _packed(get_plotlyjs())


def _file(name: str) -> str:
    """Return the text of a file that stands beside this one."""
    return (Path(__file__).parent / name).read_text(encoding="utf-8")
