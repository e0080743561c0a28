"""How far every method gets: by time, by step, and by gradients computed."""

from __future__ import annotations

import math
from contextlib import suppress
from html import escape
from typing import Any

import numpy as np

from asgrad._runs.selection import MEASURES, Measure
from asgrad._utils.registry import first_sentence
from asgrad.errors import AsgradError
from asgrad.recipes import parse_recipe
from asgrad.report.figures import axis_label, seed_band, common_curves
from asgrad.report.page.components import (
    SCALE,
    Chart,
    Section,
    Switch,
    HtmlTable,
    ChartView,
    band_color,
    plotly_label,
    format_number,
    round_values,
)
from asgrad.report.page.context import ScenarioCurves, ReportContext

_AXES = {"times": "time (s)", "steps": "server step", "gradients": "gradients computed"}
_POINTS = 6000  # of all lines together, for each choice of axis and measure
_MOMENTS = 8  # columns of the table


def convergence(subject: ReportContext) -> Section | None:
    """Return the curves, medians over the seeds in a band."""
    panels = [curves for curves in subject.curves if curves.runs]
    first = [curves.measure for curves in panels[:1]]
    measures = [*first, *(m for m in MEASURES.values() if m not in first)]
    measures = [m for m in measures if any(_is_known(curves, m) for curves in panels)]
    if not measures:  # evaluations may come to none of them, as those of Flower's clients
        return None
    switches = [
        Switch("axis", "by", {"times": "time", "steps": "step", "gradients": "gradients"}),
        Switch("measure", "measure", {m.name: m.symbol for m in measures}),
        Switch(SCALE, "scale", {"": "as fits", "log": "log", "linear": "linear"}),
    ]
    most = max(_POINTS // sum(len(curves.runs) for curves in panels), 20)
    charts = [
        Chart(
            curves.title,
            {
                f"{axis} {measure.name}": _view(subject, curves, axis, measure, most)
                for axis in _AXES
                for measure in measures
            },
            zooms=True,
        )
        for curves in panels
    ]
    n_seeds = max(len(runs) for curves in panels for runs in curves.runs.values())
    text = []
    if n_seeds > 1:
        spread = seed_band(np.zeros((n_seeds, 1)))[-1]
        text.append(f"Lines are medians over {n_seeds} seeds, bands {spread}.")
    if len(subject.styles) > 1:
        text.append("Each method runs at its best stepsize. Press a name to hide its line.")
    shown = {name: subject.styles[name] for curves in panels for name in curves.runs}
    legend = {name: style for name, style in subject.styles.items() if name in shown}
    if any(measure.name == "gradient_norm" for measure in measures):
        text.append("‖∇f‖, the length of the gradient, is 0 where no small change lowers the loss.")
    return Section("Convergence", text, switches, charts, legend, _explained(subject, list(shown)))


def _explained(subject: ReportContext, methods: list[str]) -> str:
    """Return what each method and its parts do, in their first sentences; open if they are few."""
    said = []
    for method in methods:
        with suppress(AsgradError):  # only its user can make it
            recipe = parse_recipe("report", subject.recipes[method])
            does = " ".join(first_sentence(type(thing)) for thing in recipe.things).strip()
            if does:
                said.append(f"<li><strong>{escape(method)}</strong> – {escape(does)}</li>")
    if not said:
        return ""
    is_open = " open" if len(said) <= 6 else ""
    summary = "<summary>What each method does</summary>"
    return f"<details{is_open}>{summary}<ul>{''.join(said)}</ul></details>"


def _is_known(curves: ScenarioCurves, measure: Measure) -> bool:
    """Say whether a measure is there."""
    return any(
        np.isfinite(getattr(run, measure.name)).any()
        for runs in curves.runs.values()
        for run in runs
    )


def _view(subject: ReportContext, curves: ScenarioCurves, axis: str, measure: Measure, most: int) -> ChartView:
    """Return the lines and bands of all methods along an axis, each of `most` points at most."""
    lines: dict[str, tuple[np.ndarray, ...]] = {}
    data: list[dict[str, Any]] = []
    for method, runs in curves.runs.items():
        grid, seeds = common_curves(runs, curves.stepsizes[method], measure.name, axis)
        lines[method] = grid, np.median(seeds, axis=0), *seed_band(seeds)[:2]
        first = 1 if axis == "steps" else 0  # a logarithmic axis has no 0
        n_points = grid.size - first
        kept = np.unique(np.linspace(0, n_points - 1, min(n_points, most)).round().astype(int))
        drawn = [column[first + kept] for column in lines[method]]
        data += _drawn(method, subject.styles[method], *drawn, banded=len(runs) > 1)
    layout = _layout(axis, measure, np.concatenate([median for _, median, _, _ in lines.values()]))
    if measure == curves.measure:
        layout["shapes"] = [_target(target, measure) for target in curves.targets]
    by = _AXES[axis].partition(" (")[0]
    alt = f"Lines of {len(lines)} methods: {measure.words} by {by}. {curves.title}."
    return ChartView(alt, {"data": data, "layout": layout}, _table(lines, _AXES[axis], measure))


def _drawn(
    method: str,
    style: dict[str, str],
    grid: np.ndarray,
    median: np.ndarray,
    low: np.ndarray,
    high: np.ndarray,
    *,
    banded: bool,
) -> list[dict[str, Any]]:
    """Return a method's line, over its band if it has one."""
    band = {
        "x": round_values(np.append(grid, grid[::-1])),
        "y": round_values(np.append(low, high[::-1])),
        "fill": "toself",
        "fillcolor": band_color(style["color"]),
        "mode": "none",
        "hoverinfo": "skip",
        "meta": method,
        "type": "scatter",
    }
    line = {
        "x": round_values(grid),
        "y": round_values(median),
        "name": plotly_label(method),
        "line": {**style, "width": 2},
        "mode": "lines" if np.isfinite(median).sum() > 1 else "markers",
        "meta": method,
        "type": "scatter",
    }
    return [band, line] if banded else [line]


def _layout(axis: str, measure: Measure, drawn: np.ndarray) -> dict[str, Any]:
    """Return the axes; what falls through more than a decade is shown by its logarithm."""
    known = drawn[np.isfinite(drawn)]
    decades = math.log10(known.max() / known.min()) if known.size and known.min() > 0 else 0.0
    layout: dict[str, Any] = {
        "xaxis": {
            "title": {"text": _AXES[axis]},
            "rangemode": "tozero",
            "type": "log" if axis == "steps" else "linear",  # methods differ a lot in steps
        },
        "yaxis": {
            "title": {"text": axis_label(measure)},
            "type": "log" if measure.sign > 0 and decades > 1 else "linear",
        },
        "hovermode": "closest",
    }
    if layout["yaxis"]["type"] == "log" and decades < 3:
        layout["yaxis"]["dtick"] = "D2"  # at 1, 2 and 5
    return layout


def _target(target: float, measure: Measure) -> dict[str, Any]:
    """Return the line of a target, named where it begins, on the side that curves come to last."""
    side = "top" if measure.sign > 0 else "bottom"
    return {
        "type": "line", "xref": "paper", "x0": 0, "x1": 1, "y0": target, "y1": target,
        "line": {"color": "#777777", "width": 1, "dash": "dot"},
        "label": {"text": "target", "textposition": "start", "yanchor": side, "font": {"size": 11}},
    }  # fmt: skip


def _table(lines: dict[str, tuple[np.ndarray, ...]], axis: str, measure: Measure) -> HtmlTable:
    """Return the medians of all methods at a few places along an axis; a dash beyond its end."""
    end = max(float(grid[-1]) for grid, *_ in lines.values())
    places = np.linspace(0, end, _MOMENTS + 1)
    if axis == _AXES["steps"]:
        places = np.append(0, np.geomspace(1, max(end, 1), _MOMENTS))
    if axis != _AXES["times"]:
        places = np.unique(places.round())
    rows = []
    for method, (grid, median, _, _) in lines.items():
        at = np.searchsorted(grid, places * (1 + 1e-12), side="right") - 1
        at = np.maximum(at, 0)  # the clock of a live run goes before its first evaluation, of x_0
        beyond = places > grid[-1] * (1 + 1e-12)
        shown = np.where(beyond, np.nan, median[at])
        rows.append([method, *(measure.text(float(value)) for value in shown)])
    return HtmlTable([f"{measure.words} at {axis}", *(format_number(float(p), ".6g") for p in places)], rows)
