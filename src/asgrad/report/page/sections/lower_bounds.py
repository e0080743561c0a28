"""How far every method is from the least time that theory knows for any of them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from asgrad.report.figures import common_curves
from asgrad.report.page.components import Chart, Section, HtmlTable, ChartView, plotly_label, format_number, round_values
from asgrad.report.page.context import ScenarioCurves, ReportContext

_POINTS = 200  # of a line
_GOALS = 4  # columns of the table
_STEP = 15  # points of the limit for each of them


def lower_bound(subject: ReportContext) -> Section | None:
    """Return when every method was at which gradient norm, and the limit beside it."""
    charts = [
        Chart(curves.title, {"": view})
        for curves in subject.curves
        if (view := _view(subject, curves)) is not None
    ]
    if not charts:
        return None
    text = [
        "The dashed line estimates the least time in which these workers can bring ‖∇f‖ so far, up "
        "to a constant factor: no gradient is stale, nobody waits for slower ones than pay, and as "
        "many rounds are needed as synchronous SGD takes on this problem. A method that needs "
        "fewer, as one may that steps more often, can be faster."
    ]
    return Section("The least possible time", text, (), charts, subject.styles)


def _view(subject: ReportContext, curves: ScenarioCurves) -> ChartView | None:
    """Return the lines of a problem; None where the bound needs what is not known."""
    grounds = curves.grounds
    if grounds is None:
        return None
    lines = {method: _descent(curves, method) for method in curves.runs}
    lines = {method: line for method, line in lines.items() if line[0].size > 1}
    start = max((float(norms[0]) for _, norms in lines.values()), default=0.0)
    end = min((float(norms[-1]) for _, norms in lines.values()), default=0.0)
    if not 0 < end < start:
        return None
    goals = np.geomspace(start, end, _STEP * _GOALS + 1)
    # Estimated for each of them alone: who gets farther was at the others before.
    least = np.fmax.accumulate([grounds.lower_bound(n) for n in goals])
    if not np.isfinite(least).any():
        return None
    data = [
        _line(_thinned(line), plotly_label(method), {**subject.styles[method], "width": 2}, method)
        for method, line in lines.items()
    ]
    bounded = {"color": "#000000", "dash": "dash", "width": 2.5}
    data.append(_line((least, goals), "limit, estimated", bounded))
    layout = {
        "xaxis": {"title": {"text": "time (s)"}, "type": "log"},
        "yaxis": {"title": {"text": "least ‖∇f(x)‖ so far"}, "type": "log"},
        "hovermode": "closest",
    }
    alt = f"{len(lines)} methods and an estimated limit: gradient norm by time. {curves.title}."
    return ChartView(
        alt,
        {"data": data, "layout": layout},
        _table(lines, goals[_STEP::_STEP], least[_STEP::_STEP]),
    )


def _descent(curves: ScenarioCurves, method: str) -> tuple[np.ndarray, np.ndarray]:
    """Return when the median over the seeds was lower than ever before, and how low."""
    runs, stepsize = curves.runs[method], curves.stepsizes[method]
    times, seeds = common_curves(runs, stepsize, "gradient_norm", "times")
    norms = np.minimum.accumulate(np.median(seeds, axis=0))
    lower = np.append(True, np.diff(norms) < 0) & np.isfinite(norms)
    return times[lower], norms[lower]


def _thinned(line: tuple[np.ndarray, np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """Return no more points of a line than are seen; a logarithmic axis has no time 0."""
    kept = np.unique(np.linspace(1, line[0].size - 1, _POINTS).round().astype(int))
    return line[0][kept], line[1][kept]


def _line(
    line: tuple[np.ndarray, np.ndarray], name: str, style: Mapping[str, Any], method: str = ""
) -> dict[str, Any]:
    """Return a line as Plotly takes it."""
    times, norms = line
    seen = np.isfinite(times) & (times > 0)
    return {
        "type": "scatter",
        "mode": "lines" if seen.sum() > 1 else "markers",
        "x": round_values(times[seen]),
        "y": round_values(norms[seen]),
        "name": name,
        "line": {**style, "shape": "hv"},  # "so far" stays what it is until something is lower
        **({"meta": method} if method else {}),
    }


def _table(lines: Mapping[str, Any], goals: np.ndarray, least: np.ndarray) -> HtmlTable:
    """Return, for a few gradient norms, the bound and how many times as long each method took."""
    rows = [["limit, estimated", *(f"{format_number(seconds)} s" for seconds in least)]]
    for method, (times, norms) in lines.items():
        row = [method]
        for goal, seconds in zip(goals, least, strict=True):
            there = np.flatnonzero(norms <= goal * (1 + 1e-9))
            took = float(times[there[0]]) if there.size else math.inf
            row.append(
                f"{format_number(took)} s, {format_number(took / seconds)}×" if there.size and seconds else "—"
            )
        rows.append(row)
    return HtmlTable(["time to ‖∇f(x)‖ ≤", *(format_number(float(goal)) for goal in goals)], rows)
