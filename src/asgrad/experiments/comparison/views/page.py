"""The HTML report of a comparison."""

from __future__ import annotations

from collections.abc import Iterable
from html import escape
from pathlib import Path

from asgrad._display.page.components import HtmlTable, Section, render_titled_table
from asgrad._display.page.context import (
    ReportContext,
    ScenarioCurves,
)
from asgrad._display.page.document import render_page, write_report_if_available
from asgrad._display.page.sections.settings import config_command
from asgrad.errors import AsgradError, pluralize
from asgrad.experiments.comparison.records import Cell, ComparisonLike, first_seeds
from asgrad.experiments.comparison.views.labels import scenario_title
from asgrad.experiments.comparison.views.page_summary import summarize_scenario
from asgrad.experiments.comparison.views.stepsize_heatmap import grid_section
from asgrad.experiments.comparison.views.table import notes_html, table_remarks, table_rows
from asgrad.recipes import parse_recipe
from asgrad.theorems import Delays
from asgrad.theorems.formulas import AnyRun
from asgrad.trace import Trace


def write_comparison_page(run: ComparisonLike, folder: Path) -> None:
    """Write report.html into the `folder` of a comparison, if Plotly is installed."""
    write_report_if_available(folder, lambda: render_page(comparison_context(run, folder)))


def comparison_context(run: ComparisonLike, folder: Path | None) -> ReportContext:
    """Return what the report of a comparison shows."""
    methods, first = list(dict.fromkeys(cell.method for cell in run.cells)), first_seeds(run.traces)
    note = (
        f"Only the workers of {run.scenarios[0].label} are shown; the other scenarios have "
        "different worker times."
    )
    return ReportContext.from_traces(
        f"Comparison of {pluralize(len(methods), 'method')}",
        methods,
        # Load the traces one at a time, because together they may not fit into memory.
        (run.traces[method, first[method]] for method in methods),
        folder,
        summary=[summarize_scenario(run, scenario) for scenario in run.scenarios],
        settings=run.origin,
        command=config_command("compare", folder),
        curves=_comparison_curves(run),
        sections=[_results_section(run), grid_section(run)],
        is_tuned=True,
        worker_notes=[note] if len(run.traced) < len(run.scenarios) else [],
    )


def _results_section(run: ComparisonLike) -> Section:
    """Return one results table per scenario, followed by the notes."""
    parts = []
    for scenario in run.scenarios:
        summaries = [summary for summary in run.lines if summary.scenario == scenario.name]
        header, *rows = table_rows(run, scenario, summaries)
        title = scenario_title(run, scenario)
        parts.append(render_titled_table("", title, HtmlTable(header, rows)))
        parts += [f"<p>{escape(remark)}</p>" for remark in table_remarks(run, scenario, summaries)]
    parts.append(notes_html(run))
    return Section("Results", html="".join(parts))


def _comparison_curves(run: ComparisonLike) -> list[ScenarioCurves]:
    """Return the curves of each scenario, without methods that diverged at every stepsize."""
    curves = []
    for scenario in run.scenarios:
        cells = [cell for cell in run.cells if cell.chosen and cell.scenario == scenario.name]
        chosen = {cell.method: cell.stepsize for cell in cells}
        runs = {method: run.runs(scenario.name, method) for method in chosen}
        inputs = run.theory_inputs.get(scenario.name)
        delays: dict[str, AnyRun] = {}
        if inputs:
            delays |= _worst_delays(cells, inputs.paces.size)
            delays |= _required_traces(run, delays) if scenario in run.traced else {}
        metric, targets = run.rule.metric, scenario.targets
        title = scenario_title(run, scenario)
        curves.append(ScenarioCurves(title, runs, chosen, metric, targets, delays, inputs))
    return curves


def _worst_delays(cells: list[Cell], n_workers: int) -> dict[str, Delays]:
    """Return each method's maximum delay, concurrency and wasted fraction over the seeds."""
    delays: dict[str, Delays] = {}
    for cell in cells:
        previous = delays.get(cell.method, Delays(n_workers, 0, 0))
        delays[cell.method] = Delays(
            n_workers,
            max(previous.tau_max, cell.tau_max),
            max(previous.tau_c, cell.tau_c),
            wasted_share=max(previous.wasted_share, cell.wasted),
        )
    return delays


def _required_traces(run: ComparisonLike, methods: Iterable[str]) -> dict[str, Trace]:
    """Return the first seed's trace for each of `methods` whose theorem needs a trace."""
    traces = {}
    for method, seed in run.traces:
        try:
            needs_trace = parse_recipe("report", method).method.asks_for_trace
        except AsgradError:  # a user-defined method cannot be rebuilt from its label
            continue
        if needs_trace and method in methods and method not in traces:
            traces[method] = run.traces[method, seed]
    return traces
