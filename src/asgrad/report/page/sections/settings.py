"""What fixes the run, and the command that makes it again."""

from __future__ import annotations

import dataclasses
import json
from html import escape

from asgrad._runs.folder import CONFIG, quoted
from asgrad._utils.registry import command_prefix
from asgrad.errors import AsgradError
from asgrad.experiments import Comparison
from asgrad.recipes.parser import parse_recipe
from asgrad.report.page.components import Section
from asgrad.report.page.context import ReportContext
from asgrad.times import parse_times
from asgrad.trace import Trace
from asgrad.training import TrainingResult


def settings(subject: ReportContext) -> Section:
    """Return command and configuration, to be copied."""
    command = rerun_command(subject)
    html = f"<h3>Configuration</h3><pre tabindex='0'>{escape(_settings(subject))}</pre>"
    if command:
        html = f"<h3>The run again</h3><pre tabindex='0'>{escape(command)}</pre>{html}"
    text = [] if command else ["No command makes this run again: it is one of Python."]
    return Section("Settings", text, html=html)


def _settings(subject: ReportContext) -> str:
    """Return what fixes the run, as text."""
    run, folder = subject.run, subject.folder
    if subject.paper:
        return subject.paper.settings
    if folder is not None and (folder / CONFIG).is_file():
        text = (folder / CONFIG).read_text(encoding="utf-8", errors="replace")
        return "\n".join(line for line in text.splitlines() if not line.startswith("# whole"))
    if isinstance(run, Trace):
        return json.dumps(dataclasses.asdict(run.header), indent=1, ensure_ascii=False)
    said = run.origin if isinstance(run, Comparison) else run.settings
    return json.dumps(said, indent=1, ensure_ascii=False, default=str)


def rerun_command(subject: ReportContext) -> str:
    """Return the command that makes the run again; empty if there is none."""
    run, folder = subject.run, subject.folder
    if subject.paper:
        return subject.paper.command
    if folder is not None and (folder / CONFIG).is_file():
        verb = "train" if isinstance(run, TrainingResult) else "compare"
        again = folder.with_name(f"{folder.name}-again")
        return f"{command_prefix()} {verb} {quoted(folder / CONFIG)} --out {quoted(again)}"
    if not isinstance(run, Trace):
        return ""
    header = run.header
    limits = {
        "steps": f"--steps {run.n_steps}",
        "time": f"--until-time {header.end_time!r}",
        "jobs": f"--jobs {run.summary.n_computed}",
    }
    if header.stopped_by not in limits:  # by hand, say
        return ""
    try:  # a method of somebody's own, or real workers, are in no command
        parse_recipe("report", header.recipe)
        parse_times("report", header.times)
    except AsgradError:
        return ""
    return (
        f"{command_prefix()} simulate {quoted(header.recipe)} --times {quoted(header.times)} "
        f"--workers {run.n_workers} --seed {header.seed} {limits[header.stopped_by]}"
    )
