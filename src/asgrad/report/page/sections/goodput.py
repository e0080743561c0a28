"""Report section on a run of `serve`: how the workers spent their time, and their totals."""

from __future__ import annotations

from asgrad._runs.served_folder import STATUS, is_served_run, read_served_json
from asgrad._utils.system import format_bytes
from asgrad.report.goodput import ACTIVITIES, describe_goodput
from asgrad.report.page.components import HtmlTable, Section, render_table
from asgrad.report.page.context import ReportContext


def goodput_section(context: ReportContext) -> Section | None:
    """Return the workers' time by activity and their totals, or None for other kinds of run."""
    folder = context.folder
    if folder is None or not is_served_run(folder):
        return None
    seconds = read_served_json(folder).get("seconds")
    if not seconds or not (total := sum(seconds.values())):
        return None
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
        for index, worker in enumerate(read_served_json(folder, STATUS)["workers"])
    ]
    columns = ["worker", "joins", "updates", "steps", "samples", "sent", "received"]
    html = render_table("time by activity", HtmlTable(["activity", "seconds", "share"], split))
    html += render_table("workers", HtmlTable(columns, workers))
    return Section("Goodput", [describe_goodput(seconds)], html=html)
