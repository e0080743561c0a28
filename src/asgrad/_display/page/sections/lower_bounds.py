"""Report section that compares each method with the worst-case lower bound on time."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from asgrad._display.curves import common_curves
from asgrad._display.labels import method_name
from asgrad._display.page.components import Chart, ChartView, Section, format_number
from asgrad._display.page.context import ReportContext, ScenarioCurves
from asgrad._display.page.curve_plotly import render_charts
from asgrad._display.table_formats import TextTable
from asgrad.engine.replay.curve_chart import Panel, make_charts

_POINTS = 200  # per line
_N_COLUMNS = 4  # of the data table
_STEP = 15  # points of the bound per column
_BOUND_LABEL = "worst-case bound (without constants)"


def lower_bound_section(context: ReportContext) -> Section | None:
    """Return charts of the best gradient norm so far over time, together with the bound."""
    charts = [
        Chart(curves.title, {"": view})
        for curves in context.curves
        if (view := _make_view(context, curves)) is not None
    ]
    if not charts:
        return None
    text = [
        "The thick dashed line is a worst-case lower bound on the time that these workers "
        "need to reach each gradient norm, if the estimated constants hold. It omits constant "
        "factors, so real runs can beat it. "
        "It assumes no staleness, no waiting for workers that are too slow to help, and "
        "as many rounds as synchronous SGD needs on this problem. A method that needs fewer "
        "rounds, for example because it steps more often, can be faster."
    ]
    return Section("Worst-case time bound", text, (), charts, context.styles)


def _make_view(context: ReportContext, curves: ScenarioCurves) -> ChartView | None:
    """Return a scenario's chart of gradient norms and the time bound; None if that is unknown."""
    inputs = curves.theory
    if inputs is None:
        return None
    lines = {method: _running_minimum(curves, method) for method in curves.runs}
    lines = {method: line for method, line in lines.items() if line[0].size > 1}
    start = max((float(norms[0]) for _, norms in lines.values()), default=0.0)
    end = min((float(norms[-1]) for _, norms in lines.values()), default=0.0)
    if not 0 < end < start:
        return None
    targets = np.geomspace(start, end, _STEP * _N_COLUMNS + 1)
    # Each norm is estimated separately; reaching a lower norm cannot take less time.
    bound = np.fmax.accumulate([inputs.lower_bound(n) for n in targets])
    if not np.isfinite(bound).any():
        return None
    known = np.isfinite(bound)
    drawn = lines | {_BOUND_LABEL: (bound[known], targets[known])}
    panel = Panel(drawn, curves.metrics["gradient_norm"])
    charts = make_charts([panel], "times", scales=("log", "log"))
    styles: dict[str, Any] = {_BOUND_LABEL: {"color": "#000000", "dash": "dash", "width": 2.5}}
    styles |= context.styles
    stepped = {name: {**styles[name], "shape": "hv"} for name in drawn}  # the best value so far
    (figure,) = render_charts(charts, stepped, _POINTS)
    figure["layout"]["yaxis"]["title"] = {"text": f"‖∇f(x)‖{curves.measure.suffix}, best so far"}
    alt = (
        f"Gradient norm over time for {len(lines)} methods and the worst-case bound. "
        f"{curves.title}."
    )
    table = _make_table(lines, targets[_STEP::_STEP], bound[_STEP::_STEP])
    return ChartView(alt, figure, table)


def _running_minimum(curves: ScenarioCurves, method: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the times and values at which the median gradient norm reaches a new minimum."""
    runs, stepsize = curves.runs[method], curves.stepsizes[method]
    times, seeds = common_curves(runs, stepsize, "gradient_norm", "times")
    norms = np.minimum.accumulate(np.median(seeds, axis=0))
    lower = np.append(True, np.diff(norms) < 0) & np.isfinite(norms)
    return times[lower], norms[lower]


def _make_table(lines: Mapping[str, Any], targets: np.ndarray, bound: np.ndarray) -> TextTable:
    """Return the bound for a few gradient norms, and each method's time and ratio to it."""
    rows = [[_BOUND_LABEL, *(f"{format_number(seconds)} s" for seconds in bound)]]
    for method, (times, norms) in lines.items():
        row = [method_name(method)]
        for target, seconds in zip(targets, bound, strict=True):
            hits = np.flatnonzero(norms <= target * (1 + 1e-9))
            time = float(times[hits[0]]) if hits.size else math.inf
            row.append(
                f"{format_number(time)} s, {format_number(time / seconds)}×"
                if hits.size and seconds
                else "—"
            )
        rows.append(row)
    header = ["time to ‖∇f(x)‖ ≤", *(format_number(float(target)) for target in targets)]
    return TextTable(header, rows)
