"""The table that the command line shows, and how its numbers came about."""

from __future__ import annotations

from html import escape

from asgrad.experiments import Comparison
from asgrad.report.page.components import Section, HtmlTable, render_table
from asgrad.report.page.context import ReportContext
from asgrad.report.table import table_remarks, table_rows


def results(subject: ReportContext) -> Section | None:
    """Return the results of a comparison, a table for every problem."""
    run = subject.run
    if not isinstance(run, Comparison):
        return None
    parts = []
    for panel in run.panels:
        lines = [line for line in run.lines if line.panel == panel.name]
        header, *rows = table_rows(run, panel, lines)
        parts.append(
            f"<h3>{escape(panel.title)}</h3>{render_table(panel.title, HtmlTable(header, rows))}"
        )
        parts += [f"<p>{escape(remark)}</p>" for remark in table_remarks(run, panel, lines)]
    notes = "".join(f"<li>{escape(note)}</li>" for note in run.notes)
    parts.append(
        f"<details><summary>How these numbers came about</summary><ul>{notes}</ul></details>"
    )
    return Section("Results", html="".join(parts))
