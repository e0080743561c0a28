"""Report section with the comparison tables and the notes on how they were computed."""

from __future__ import annotations

from html import escape

from asgrad._runs.results import ComparisonResult
from asgrad.report.labels import scenario_title
from asgrad.report.page.components import HtmlTable, Section, render_table
from asgrad.report.page.context import ReportContext
from asgrad.report.table import notes_html, table_remarks, table_rows


def results(context: ReportContext) -> Section | None:
    """Return one results table per scenario, followed by the notes."""
    run = context.run
    if not isinstance(run, ComparisonResult):
        return None
    parts = []
    for scenario in run.panels:
        lines = [line for line in run.lines if line.panel == scenario.name]
        header, *rows = table_rows(run, scenario, lines)
        title = scenario_title(run, scenario)
        parts.append(f"<h3>{escape(title)}</h3>{render_table(title, HtmlTable(header, rows))}")
        parts += [f"<p>{escape(remark)}</p>" for remark in table_remarks(run, scenario, lines)]
    parts.append(notes_html(run))
    return Section("Results", html="".join(parts))
