"""Report section with the comparison tables and the notes on how they were computed."""

from __future__ import annotations

from html import escape

from asgrad._runs.compare_result import ComparisonResult
from asgrad.report.comparison_table import notes_html, table_remarks, table_rows
from asgrad.report.labels import scenario_title
from asgrad.report.page.components import HtmlTable, Section, render_titled_table
from asgrad.report.page.context import ReportContext


def results_section(context: ReportContext) -> Section | None:
    """Return one results table per scenario, followed by the notes."""
    run = context.run
    if not isinstance(run, ComparisonResult):
        return None
    parts = []
    for scenario in run.panels:
        summaries = [summary for summary in run.lines if summary.panel == scenario.name]
        header, *rows = table_rows(run, scenario, summaries)
        title = scenario_title(run, scenario)
        parts.append(render_titled_table("", title, HtmlTable(header, rows)))
        parts += [f"<p>{escape(remark)}</p>" for remark in table_remarks(run, scenario, summaries)]
    parts.append(notes_html(run))
    return Section("Results", html="".join(parts))
