"""Result tables of a comparison, as text for terminals and as HTML for notebooks."""

from __future__ import annotations

import math
from functools import partial
from html import escape

from rich.console import Console
from rich.measure import measure_renderables
from rich.table import Table
from rich.text import Text

from asgrad._compat.parameters import deprecated_signature
from asgrad._display.formatting import (
    abbreviate,
    format_range,
    format_seconds,
    format_speedup,
    html_paragraphs,
    print_text,
    render_text,
)
from asgrad._display.labels import target_text
from asgrad._utils.console import new_table, print_untruncated
from asgrad.engine.replay.metrics import METRICS
from asgrad.experiments.comparison.records import ComparisonLike, MethodSummary, Scenario
from asgrad.experiments.comparison.selection import BASELINE
from asgrad.experiments.comparison.views import deprecated
from asgrad.experiments.comparison.views.labels import (
    SUSTAINED_NOTE,
    display_notes,
    scenario_title,
    time_words,
)

_HIDE_ORDER = (
    "gradients", "avg delay", "wasted", "max delay", "test loss", "steps", "loss", "accuracy",
)  # fmt: skip
"""Columns to hide on a narrow terminal, least important first."""
_MIN_NAME_WIDTH = 10
_START = "(start)"
_COLUMN_NOTE = (
    "Delays are in server steps and include gradients still in flight at the end. Wasted jobs "
    "were dropped or cancelled."
)


@deprecated_signature(deprecated.print_comparison)
def print_comparison(
    console: Console, comparison: ComparisonLike, *, verbose: bool = False
) -> None:
    """Print one table per scenario, best method first, followed by the fastest method.

    Parameters
    ----------
    console : rich.console.Console
        The console to print to. Columns are hidden if it is too narrow.
    comparison : Comparison
        The result of `asgrad.compare`.
    verbose : bool
        Also print the notes on the run length, stepsize grid, selection rule and targets.
    """
    all_summaries = comparison.lines
    hidden: list[str] = []
    for scenario in comparison.scenarios:
        summaries = [summary for summary in all_summaries if summary.scenario == scenario.name]
        # The selection metric determines the row order, so it is never hidden.
        metric = comparison.rule.metric.symbol
        optional = [column for column in _HIDE_ORDER if column != metric]
        rows = table_rows(comparison, scenario, summaries)
        while _table_width(console, rows, hidden) > console.width and optional:
            hidden.append(optional.pop(0))
        # Names may wrap but must stay visible. The remarks repeat the time to target.
        wrapped = [[row[0][:_MIN_NAME_WIDTH], *row[1:]] for row in rows]
        others = [title for title in rows[0][1:] if title != metric and title not in hidden]
        while _table_width(console, wrapped, hidden) > console.width and others:
            hidden.append(others.pop())
        print_text(console, scenario_title(comparison, scenario), "bold")
        print_untruncated(_rich_table(rows, hidden), console)
        for remark in table_remarks(comparison, scenario, summaries):
            print_text(console, remark)
        if scenario is not comparison.scenarios[-1]:
            console.print()
    notes = [*display_notes(comparison), _COLUMN_NOTE] if verbose else []
    if hidden:
        notes.append(f"Columns hidden at this width: {', '.join(dict.fromkeys(hidden))}.")
    for note in notes:
        print_text(console, note, "dim")


@deprecated_signature(deprecated.table_text)
def table_text(comparison: ComparisonLike, *, verbose: bool = False) -> str:
    """Return the output of `print_comparison` as plain text.

    Parameters
    ----------
    comparison : Comparison
        The result of `asgrad.compare`.
    verbose : bool
        Include the notes on how the results were computed.
    """
    return render_text(partial(print_comparison, verbose=verbose), comparison)


def table_html(comparison: ComparisonLike) -> str:
    """Return the tables and notes of `comparison` as HTML, for notebooks."""
    parts = []
    for scenario in comparison.scenarios:
        summaries = [summary for summary in comparison.lines if summary.scenario == scenario.name]
        header, *rows = table_rows(comparison, scenario, summaries)
        caption = f"<caption>{escape(scenario_title(comparison, scenario))}</caption>"
        head = "".join(f"<th>{escape(cell)}</th>" for cell in header)
        body = "".join(
            f"<tr>{''.join(f'<td>{escape(cell)}</td>' for cell in row)}</tr>" for row in rows
        )
        parts.append(
            f"<table>{caption}<thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>"
            + html_paragraphs(table_remarks(comparison, scenario, summaries))
        )
    return "".join(parts) + notes_html(comparison)


def notes_html(comparison: ComparisonLike) -> str:
    """Return the notes on how a comparison was computed as a collapsible HTML element."""
    notes = html_paragraphs([*display_notes(comparison), _COLUMN_NOTE])
    return f"<details><summary>How these results were computed</summary>{notes}</details>"


def _table_width(console: Console, rows: list[list[str]], hidden: list[str]) -> int:
    """Return the width in characters of a table without the `hidden` columns."""
    wide = console.options.update(width=1000)
    return int(measure_renderables(console, wide, [_rich_table(rows, hidden)]).maximum)


def _rich_table(rows: list[list[str]], hidden: list[str]) -> Table:
    """Return a Rich table without the `hidden` columns."""
    visible = [i for i, title in enumerate(rows[0]) if title not in hidden]
    table: Table = new_table(*(rows[0][i] for i in visible))
    for row in rows[1:]:
        table.add_row(*(Text(row[i]) for i in visible), style="dim" if row[0] == _START else None)
    return table


def table_rows(
    comparison: ComparisonLike, scenario: Scenario, summaries: list[MethodSummary]
) -> list[list[str]]:
    """Return the header and rows of a scenario's table, with one row per method's summary.

    The initial model is a further row, placed where its metric ranks among the methods.
    """
    rule, metric = comparison.rule, comparison.rule.metric
    unit = scenario.smoothness if scenario.in_units else 1.0
    metrics = [m for m in METRICS.values() if not math.isnan(scenario.start[m.name])]
    header = ["method", "stepsize·L" if scenario.in_units else "stepsize", "steps"]
    time = time_words(rule.sustained)
    header += [f"{time} to {target_text(metric, target)}" for target in scenario.targets]
    header += [m.symbol for m in metrics] + ["gradients", "wasted", "avg delay", "max delay"]
    start = [_START, "", "0", *("" for _ in scenario.targets)]
    start += [m.text(scenario.start[m.name]) for m in metrics] + ["0", "", "", ""]
    names = [abbreviate(summary.method) for summary in summaries]
    if len({*names}) < len(summaries):  # abbreviations would be ambiguous
        names = [summary.method for summary in summaries]
    rows = []
    for name, summary in zip(names, summaries, strict=True):
        stepsize = f"{summary.stepsize * unit:.3g}{'*' if summary.edge and summary.helps else ''}"
        rows.append(
            [
                name,
                "diverged" if math.isnan(summary.stepsize) else stepsize,
                f"{summary.n_steps:.0f}",
                *(_time_with_range(*times) for times in summary.times_to_target),
                *(m.text(getattr(summary, m.name)) for m in metrics),
                f"{summary.n_computed:.0f}",
                f"{summary.wasted:.0%}",
                f"{summary.tau_avg:.1f}",
                f"{summary.tau_max:.0f}",
            ]
        )
    initial = metric.sign * scenario.start[metric.name]
    worse = [not metric.sign * getattr(summary, metric.name) < initial for summary in summaries]
    # Rows sorted by time need not be sorted by the metric, so the initial model goes last.
    index = worse.index(True) if True in worse and not rule.by_time else len(rows)
    return [header, *rows[:index], start, *rows[index:]]


def table_remarks(
    comparison: ComparisonLike, scenario: Scenario, summaries: list[MethodSummary]
) -> list[str]:
    """Return the sentences below a scenario's table: the fastest method, then any warnings."""
    metric = comparison.rule.metric
    remarks = []
    if scenario.targets:
        remarks.append(_fastest_remark(target_text(metric, scenario.targets[0]), summaries))
        remarks += [SUSTAINED_NOTE] * comparison.rule.sustained
    helpful = [summary for summary in summaries if summary.helps]
    edges = {e: [s.method for s in helpful if s.edge == e] for e in ("smallest", "largest")}
    at_edge = [f"the {edge} tried ({', '.join(m)})" for edge, m in edges.items() if m]
    if at_edge:
        remarks.append(f"* The best stepsize is {' or '.join(at_edge)}; try a wider grid.")
    converged = [summary for summary in summaries if not math.isnan(summary.stepsize)]
    stalled = [summary for summary in converged if not summary.helps and summary.n_steps]
    if stalled:
        best = min(metric.sign * getattr(summary, metric.name) for summary in stalled)
        amount = "Almost no" if best < metric.sign * scenario.start[metric.name] else "No"
        names = ", ".join(summary.method for summary in stalled)
        remarks.append(f"{amount} improvement in {metric.words} at any stepsize: {names}.")
    idle = [summary.method for summary in converged if not summary.n_steps]
    if idle:
        remarks.append(f"No step was taken before the run ended: {', '.join(idle)}.")
    diverged = [summary.method for summary in summaries if math.isnan(summary.stepsize)]
    if diverged:
        remarks.append(f"Diverged at every stepsize: {', '.join(diverged)}.")
    return remarks


def _fastest_remark(target: str, summaries: list[MethodSummary]) -> str:
    """Return a sentence that compares the fastest method to the first target with the baseline."""
    times = {summary.method: summary.times_to_target[0][0] for summary in summaries}
    shortest = min(times.values(), default=math.inf)
    if not math.isfinite(shortest):
        return f"No method reached {target}."
    fastest = [method for method, time in times.items() if time == shortest]
    text = f"Fastest to {target}: {', '.join(fastest)} in {format_seconds(shortest, ' s')}"
    if BASELINE in fastest or BASELINE not in times:
        return f"{text}."
    baseline = times[BASELINE]
    if not math.isfinite(baseline):
        return f"{text}; {BASELINE} did not reach it."
    ratio = f", {format_speedup(baseline / shortest)} as long" if shortest else ""
    return f"{text}; {BASELINE} needs {format_seconds(baseline, ' s')}{ratio}."


def _time_with_range(median: float, low: float, high: float) -> str:
    """Format a median time, followed by its range over seeds if the seeds differ."""
    if median == low == high:
        return format_seconds(median, " s")
    return f"{format_seconds(median, ' s')} ({format_range(low, high)})"
