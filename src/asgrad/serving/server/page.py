"""The HTML report of a served run, which adds how the workers spent their time."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from asgrad._base.system import format_bytes
from asgrad._display.page.components import Section
from asgrad._display.page.context import ReportContext
from asgrad._display.page.document import render_page, write_report_if_available
from asgrad._display.page.training import training_context
from asgrad._display.table_formats import TextTable, format_html
from asgrad.serving.goodput_table import ACTIVITIES, describe_goodput
from asgrad.serving.round_table import describe_rate_factor, describe_rounds
from asgrad.serving.server.run_folder import STATUS_FILE, WorkerStatistics, read_served_json
from asgrad.training import TrainingResult


def write_served_page(result: TrainingResult, folder: Path) -> None:
    """Write report.html into the `folder` of a served run, if Plotly is installed."""
    write_report_if_available(
        folder, lambda: render_page(with_goodput(training_context(result, folder), folder))
    )


def with_goodput(context: ReportContext, folder: Path) -> ReportContext:
    """Add the warnings, the workers' time and their totals to the report of the run in `folder`."""
    status = read_served_json(folder, STATUS_FILE)
    sections = [Section("Warnings", status["warnings"])] if status.get("warnings") else []
    seconds = read_served_json(folder).get("seconds")
    if not seconds or not (total := sum(seconds.values())):
        return replace(context, sections=[*context.sections, *sections])
    split = [
        [text, f"{seconds[name]:,.1f}", f"{seconds[name] / total:.1%}"]
        for name, text in ACTIVITIES.items()
    ]
    workers = [
        [
            f"{index} ({worker['name']})",
            *(f"{worker[key]:,}" for key in ("n_joined", "n_updates", "steps", "samples")),
            *(format_bytes(worker[key]) for key in ("bytes_up", "bytes_down")),
        ]
        for index, worker in enumerate(status["workers"])
    ]
    columns = ["worker", "joins", "updates", "steps", "samples", "sent", "received"]
    html = format_html(TextTable(["activity", "seconds", "share"], split), "time by activity")
    html += format_html(TextTable(columns, workers), "workers")
    statistics = [WorkerStatistics(**fields) for fields in status["workers"]]
    rounds = describe_rounds(statistics) + describe_rate_factor(statistics)
    sections.append(Section("Goodput", [describe_goodput(seconds), *rounds], html=html))
    return replace(context, sections=sections)
