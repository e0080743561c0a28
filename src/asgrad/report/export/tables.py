"""The tables of a comparison and of a sweep for papers: medians with the range over seeds."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from asgrad._runs.method_outcomes import Outcome, tidy_table
from asgrad._runs.stepsize_selection import MEASURES, SUSTAINED, TIME_METRICS
from asgrad._runs.sweep_result import SweepResult
from asgrad.errors import pluralize
from asgrad.report.export.method_selection import MethodSelection, describe_target, setting_text
from asgrad.report.export.table_formats import TextTable, format_csv
from asgrad.report.formatting import format_seconds
from asgrad.report.labels import SUSTAINED_NOTE, capitalize


def outcome_text(outcome: Outcome, metric: str) -> str:
    """Return a table cell: the median of `metric` with its range over seeds.

    If seeds missed the target, the cell says how many. It may also read "diverged" or "no target".
    """
    median, low, high = outcome.spread(metric)
    is_time = metric in TIME_METRICS
    if math.isnan(outcome.stepsize):
        return "diverged"
    if is_time and math.isnan(outcome.target):
        return "no target"
    if is_time and math.isinf(high):
        count = f"{sum(map(math.isinf, outcome.times))} of {len(outcome.times)} missed"
        if math.isinf(median):
            return "not reached" if math.isinf(low) else f"not reached ({count})"
        return f"{format_seconds(median)} ({count})"
    text = format_seconds if is_time else MEASURES[metric].text
    if metric == "gradient_norm":  # without an exponent where possible, to fit a column
        text = "{:.3g}".format
    if text(low) == text(high):
        return text(median)
    return f"{text(median)} ({text(low)}{' to ' if low < 0 else '–'}{text(high)})"


def best_methods(outcomes: Sequence[Outcome], metric: str) -> list[str]:
    """Return the methods with the best finite median of `metric`."""
    sign = MEASURES[metric].sign if metric in MEASURES else 1.0
    scores = {outcome.method: sign * outcome.spread(metric)[0] for outcome in outcomes}
    best = min(filter(math.isfinite, scores.values()), default=math.nan)
    return [method for method, score in scores.items() if score == best]


def comparison_table(selection: MethodSelection) -> TextTable:
    """Return a table with one row per scenario, target and method."""
    final = selection.outcomes[0].measure.name if selection.is_time else selection.metric
    metrics = selection.time_metric, final
    groups: dict[tuple[str, str], list[Outcome]] = {}
    for outcome in selection.outcomes:
        groups.setdefault((outcome.scenario.name, repr(outcome.target)), []).append(outcome)
    rows: list[list[str]] = []
    bold = set()
    for outcomes in groups.values():
        if len(groups) > 1:
            rows.append([target_heading(outcomes[0])])
        best = [best_methods(outcomes, metric) * (len(outcomes) > 1) for metric in metrics]
        for o in sorted(outcomes, key=lambda o: list(selection.labels).index(o.method)):
            bold |= {(len(rows), 2 + j) for j in (0, 1) if o.method in best[j]}
            stepsize = "—" if math.isnan(o.stepsize) else f"{o.stepsize:.3g}"
            rows.append(
                [selection.labels[o.method], stepsize, *(outcome_text(o, m) for m in metrics)]
            )
    time, measure = replace(selection, metric=selection.time_metric).quantity, MEASURES[final]
    return TextTable(
        _make_caption(
            selection, f"{time} and final {measure.words}", selection.time_metric == SUSTAINED
        ),
        ["Method", "Stepsize", "Time to target (s)", f"Final {measure.symbol}"],
        rows,
        bold=bold,
    )


def target_heading(outcome: Outcome) -> str:
    """Return a heading that names the scenario and the target of `outcome`."""
    return f"{outcome.scenario.label}, target: {describe_target(outcome)}".removeprefix(", ")


def sweep_table(selection: MethodSelection) -> TextTable:
    """Return a table with one row per point and scenario, and one column per method."""
    groups, first = selection.groups(), selection.outcomes[0]
    words = [*first.settings, *["scenario"] * (len({key[-1] for key in groups}) > 1)]
    rows, bold = [], set()
    for i, (key, outcomes) in enumerate(groups.items()):
        cells = {outcome.method: outcome_text(outcome, selection.metric) for outcome in outcomes}
        rows.append([*key[: len(words)], *(cells.get(method, "—") for method in selection.labels)])
        best = best_methods(outcomes, selection.metric) if len(outcomes) > 1 else []
        bold |= {(i, j) for j, method in enumerate(selection.labels, len(words)) if method in best}
    caption = _make_caption(selection, selection.quantity, selection.metric == SUSTAINED)
    targets = {outcome.target for outcome in selection.outcomes}
    if selection.has_target and len(targets) == 1 and not selection.is_time:
        caption += f" The target of the sweep is {describe_target(first)}."
    return TextTable(caption, [*words, *selection.labels.values()], rows, len(words), bold)


def _make_caption(selection: MethodSelection, subject: str, sustained: bool) -> str:
    """Return the caption of a table that shows the quantity `subject`, with its number of seeds."""
    spread = selection.seeds
    spread = spread if spread == "1 seed" else f"median and range over {spread}"
    note = f" {SUSTAINED_NOTE}" if sustained else ""
    return f"{capitalize(subject)} at the best stepsize of each method; {spread}.{note}"


def sweep_remarks(sweep: SweepResult, selection: MethodSelection) -> list[str]:
    """Return sentences on the best methods of a sweep, followed by any caveats."""
    groups = selection.groups()
    has_scenarios = len({key[-1] for key in groups}) > 1
    total = pluralize(len(groups), "case" if has_scenarios else "point")
    contests = [outcomes for outcomes in groups.values() if len(outcomes) > 1]
    wins = Counter(m for outcomes in contests for m in best_methods(outcomes, selection.metric))
    counts = ", ".join(f"{selection.labels[method]} at {n}" for method, n in wins.most_common())
    remarks = []
    if wins:
        remarks.append(f"Best {selection.quantity.removesuffix(' (s)')}: {counts} of {total}.")
    times = [time for outcome in selection.outcomes for time in outcome.times]
    if not selection.has_target:
        remarks.append("The sweep has no target.")
    elif selection.is_time and (n_missed := sum(map(math.isinf, times))):
        remarks.append(
            f"{n_missed} of {pluralize(len(times), 'run')} missed the target; try longer runs or "
            "an easier target."
        )
    if n_diverged := sum(math.isnan(outcome.stepsize) for outcome in selection.outcomes):
        remarks.append(f"Every stepsize diverged in {pluralize(n_diverged, 'cell')} of the table.")
    summaries = [summary for point in sweep.points for summary in point.comparison.lines]
    if edges := Counter(summary.method for summary in summaries if summary.edge and summary.helps):
        names = ", ".join(f"{selection.labels[method]} at {n}" for method, n in edges.items())
        remarks.append(f"The best stepsize is at an edge for {names} of {total}; try a wider grid.")
    if not sweep.complete:
        remarks.append("The sweep was interrupted; only its finished points are shown.")
    return remarks


def tidy_csv(selection: MethodSelection) -> str:
    """Return the results as CSV, one row per seed, with the method's display name last."""
    columns = tidy_table(selection.outcomes, selection.time_metric)
    for name, values in columns.items():
        columns[name] = [setting_text(v) if isinstance(v, list | tuple) else v for v in values]
    columns["method_label"] = [selection.labels[str(method)] for method in columns["method"]]
    return format_csv(columns, zip(*columns.values(), strict=True))
