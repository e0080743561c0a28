"""The figure of a paper's experiment, which may show more than the comparison that it rests on."""

from __future__ import annotations

from base64 import b64encode

from asgrad._runs.folder import PAPER_FIGURE
from asgrad.report.page.components import Section
from asgrad.report.page.context import ReportContext


def paper_figure(subject: ReportContext) -> Section | None:
    """Return the picture that the verdicts speak of; None of other runs, or where it is gone."""
    path = subject.folder / PAPER_FIGURE if subject.paper and subject.folder else None
    if path is None or not path.is_file():
        return None
    image = b64encode(path.read_bytes()).decode()
    return Section(
        "The experiment",
        html=f'<img src="data:image/png;base64,{image}" alt="What the experiment measured; the '
        'verdicts above say it in numbers">',
    )
