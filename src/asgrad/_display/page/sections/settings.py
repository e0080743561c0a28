"""Report section with the run's configuration and the command that repeats it."""

from __future__ import annotations

import json
from html import escape
from pathlib import Path

from asgrad._base.control_characters import mask_controls
from asgrad._base.plugins import command_prefix
from asgrad._base.shell import quoted
from asgrad._display.page.components import Section
from asgrad._display.page.context import ReportContext
from asgrad._runs.config_paths import WRITTEN_IN
from asgrad._runs.folder import CONFIG
from asgrad.errors import AsgradError
from asgrad.methods.recipes.parser import parse_label
from asgrad.times import parse_times
from asgrad.trace import Trace


def settings_section(context: ReportContext) -> Section:
    """Return the command that repeats the run, and its configuration, as copyable text."""
    return make_rerun_section(context.command, _format_configuration(context))


def make_rerun_section(command: str, configuration: str) -> Section:
    """Return the section that shows a run's `command`, if not empty, and its `configuration`."""
    command = mask_controls(command)  # quotes do not stop a pasted Ctrl-C
    html = f"<h3>Configuration</h3><pre tabindex='0'>{escape(configuration)}</pre>"
    if command:
        html = f"<h3>Command to repeat this run</h3><pre tabindex='0'>{escape(command)}</pre>{html}"
    text = [] if command else ["This run was created in Python, so no command repeats it."]
    return Section("Repeating the run", text, html=html)


def config_command(subcommand: str, folder: Path | None) -> str:
    """Return the command that runs `subcommand` again from the config.toml in `folder`, if any."""
    if folder is None or not (folder / CONFIG).is_file():
        return ""
    out = folder.with_name(f"{folder.name}-again")
    return f"{command_prefix()} {subcommand} {quoted(folder / CONFIG)} --out {quoted(out)}"


def _format_configuration(context: ReportContext) -> str:
    """Return the run's configuration as TOML or JSON."""
    folder = context.folder
    if context.paper:
        return context.paper.settings
    if folder is not None and (folder / CONFIG).is_file():
        return config_text(folder)
    return json.dumps(context.settings, indent=1, ensure_ascii=False, default=str)


def config_text(folder: Path) -> str:
    """Return config.toml of the run in `folder`, without its checksum and its author's folder."""
    text = (folder / CONFIG).read_text(encoding="utf-8", errors="replace")
    omitted = "# whole", f"{WRITTEN_IN} ="
    return "\n".join(line for line in text.splitlines() if not line.startswith(omitted))


def simulate_command(run: Trace) -> str:
    """Return the command that simulates a trace again, or an empty string if there is none."""
    header = run.header
    limits = {
        "steps": f"--steps {run.n_steps}",
        "time": f"--until-time {header.end_time!r}",
        "jobs": f"--jobs {run.summary.n_computed}",
        "gradients": f"--jobs {run.summary.n_computed}",
    }
    if header.stopped_by not in limits:  # for example, interrupted
        return ""
    try:  # user-defined methods and real workers have no command-line form
        parse_label("report", header.recipe)
        parse_times("report", header.times)
    except AsgradError:
        return ""
    return (
        f"{command_prefix()} simulate {quoted(header.recipe)} --times {quoted(header.times)} "
        f"--workers {run.n_workers} --seed {header.seed} {limits[header.stopped_by]}"
    )
