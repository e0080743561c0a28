"""The tables of a comparison for papers: medians with the range over seeds."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from asgrad._display.formatting import format_seconds
from asgrad._display.labels import capitalize
from asgrad._display.table_formats import TextTable, format_csv
from asgrad.engine.replay.metrics import METRICS
from asgrad.experiments.comparison.outcomes import Outcome, tidy_table
from asgrad.experiments.comparison.selection import SUSTAINED, TIME_METRICS
from asgrad.experiments.comparison.views.labels import SUSTAINED_NOTE
from asgrad.experiments.comparison.views.method_selection import (
    MethodSelection,
    describe_target,
    setting_text,
)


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
    text = format_seconds if is_time else METRICS[metric].text
    if metric == "gradient_norm":  # without an exponent where possible, to fit a column
        text = "{:.3g}".format
    if text(low) == text(high):
        return text(median)
    return f"{text(median)} ({text(low)}{' to ' if low < 0 else '–'}{text(high)})"


def best_methods(outcomes: Sequence[Outcome], metric: str) -> list[str]:
    """Return the methods with the best finite median of `metric`."""
    sign = METRICS[metric].sign if metric in METRICS else 1.0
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
    time, measure = replace(selection, metric=selection.time_metric).quantity, METRICS[final]
    return TextTable(
        make_caption(
            selection, f"{time} and final {measure.words}", selection.time_metric == SUSTAINED
        ),
        ["Method", "Stepsize", "Time to target (s)", f"Final {measure.symbol}"],
        rows,
        bold=bold,
    )


def target_heading(outcome: Outcome) -> str:
    """Return a heading that names the scenario and the target of `outcome`."""
    return f"{outcome.scenario.label}, target: {describe_target(outcome)}".removeprefix(", ")


def make_caption(selection: MethodSelection, subject: str, sustained: bool) -> str:
    """Return the caption of a table that shows the quantity `subject`, with its number of seeds."""
    spread = selection.seeds
    spread = spread if spread == "1 seed" else f"median and range over {spread}"
    note = f" {SUSTAINED_NOTE}" if sustained else ""
    return f"{capitalize(subject)} at the best stepsize of each method; {spread}.{note}"


def tidy_csv(selection: MethodSelection) -> str:
    """Return the results as CSV, one row per seed, with the method's display name last."""
    columns = tidy_table(selection.outcomes, selection.time_metric)
    for name, values in columns.items():
        columns[name] = [setting_text(v) if isinstance(v, list | tuple) else v for v in values]
    columns["method_label"] = [selection.labels[str(method)] for method in columns["method"]]
    return format_csv(columns, zip(*columns.values(), strict=True))
