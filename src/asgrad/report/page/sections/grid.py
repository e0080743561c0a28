"""The tuning grid: what every method came to at every stepsize."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from asgrad._runs.results import Cell, Scenario
from asgrad._runs.selection import Measure
from asgrad.engine.replay import Status
from asgrad.errors import sanitize_name
from asgrad.experiments import Comparison
from asgrad.experiments.comparison.initial_grid import unite_stepsizes
from asgrad.report.page.components import Chart, Section, HtmlTable, ChartView, plotly_label
from asgrad.report.page.context import ReportContext

_MARKS = {
    "not tried": ("line-ew", "#888888", "#888888"),
    "chosen": ("star", "#ffffff", "#000000"),
    "diverged": ("x-thin", "#D55E00", "#D55E00"),
}
"""Symbol, fill and outline."""
_MOST_DECADES = 7  # with a name each; beside four methods there is no room for more


def grid(subject: ReportContext) -> Section | None:
    """Return a heat map for every panel: methods, stepsizes, and the measure they ended at."""
    run = subject.run
    if not isinstance(run, Comparison):
        return None
    charts = []
    for panel in run.panels:
        cells = [cell for cell in run.cells if cell.panel == panel.name]
        view, n_rows = _view(panel, cells, run.rule.judged)
        charts.append(Chart(panel.title, {"": view}, 150 + 30 * max(n_rows, 4)))
    text = [
        f"The {run.rule.judged.words} at the end of the run, medians over the seeds. A star marks "
        "the stepsize that was chosen, a cross one at which a seed diverged, a dash one that was "
        "not tried."
    ]
    return Section("Stepsizes tried", text, (), charts)


def _view(panel: Scenario, cells: list[Cell], measure: Measure) -> tuple[ChartView, int]:
    """Return a panel's heat map, and how many methods it has."""
    methods = list(dict.fromkeys(cell.method for cell in cells))
    unit = panel.smoothness if panel.in_units else 1.0
    words = "stepsize·L" if panel.in_units else "stepsize"
    steps = unite_stepsizes([np.array([cell.stepsize for cell in cells])])
    names = _told_apart(steps * unit)
    shape = len(methods), len(names)
    values, marks = np.full(shape, np.nan), np.full(shape, "not tried", dtype=object)
    found: dict[tuple[int, int], list[Cell]] = {}
    for cell in cells:
        place = methods.index(cell.method), int(np.argmin(np.abs(steps - cell.stepsize)))
        found.setdefault(place, []).append(cell)
    for place, seeds in found.items():
        if any(cell.status == Status.DIVERGED for cell in seeds):
            marks[place] = "diverged"
            continue
        values[place] = np.median([getattr(cell, measure.name) for cell in seeds])
        marks[place] = "chosen" if seeds[0].chosen else ""
    rows = [
        [method, *(_text(measure, values[i, j], marks[i, j]) for j in range(shape[1]))]
        for i, method in enumerate(methods)
    ]
    alt = (
        f"Heat map of {len(methods)} methods and {len(names)} stepsizes: {measure.words}. "
        f"{panel.name}"
    )
    figure = {"data": _data(values, marks, measure), "layout": _layout(methods, names, words)}
    return ChartView(alt, figure, HtmlTable([words, *names], rows)), len(methods)


def _told_apart(numbers: np.ndarray) -> list[str]:
    """Return numbers as texts, with as many digits as tell them apart, but three at least."""
    for digits in range(3, 17):
        names = [f"{number:.{digits}g}" for number in numbers.tolist()]
        if len(set(names)) == len(names):
            break
    return names


def _text(measure: Measure, value: float, mark: str) -> str:
    """Return a cell of the table."""
    if mark in ("diverged", "not tried"):
        return mark
    return f"★ {measure.text(value)}" if mark else measure.text(value)


def _data(values: np.ndarray, marks: np.ndarray, measure: Measure) -> list[dict[str, Any]]:
    """Return the map and its marks; what spans decades is coloured by its logarithm."""
    known = values[np.isfinite(values)]
    decades = bool(known.size and known.min() > 0 and known.max() > 10 * known.min())
    with np.errstate(invalid="ignore"):
        shades = np.log10(values) if decades else values
    bar: dict[str, Any] = {"title": {"text": measure.symbol}, "thickness": 12, "outlinewidth": 0}
    if decades:
        ends = math.floor(math.log10(known.min())), math.ceil(math.log10(known.max()))
        n_decades = ends[1] - ends[0]
        digits = (1, 3) if n_decades <= 3 else (1,)
        every = -(-n_decades // _MOST_DECADES)
        ticks = [digit * 10.0**power for power in range(*ends, every) for digit in digits]
        bar |= {"tickvals": np.log10(ticks).tolist(), "ticktext": [f"{t:.3g}" for t in ticks]}
    elif measure.name == "accuracy":
        bar["tickformat"] = ".0%"
    map_ = {
        "type": "heatmap",
        "z": [[float(v) if np.isfinite(v) else None for v in row] for row in shades.tolist()],
        "text": [[measure.text(v) for v in row] for row in values.tolist()],
        "hovertemplate": "%{text}<extra></extra>",
        "hoverongaps": False,
        "colorscale": "Cividis",
        "reversescale": measure.sign > 0,  # what is better is lighter
        "xgap": 1,
        "ygap": 1,
        "colorbar": bar,
    }
    found = [map_]
    for name, (symbol, fill, outline) in _MARKS.items():
        rows, columns = np.nonzero(marks == name)
        if rows.size:
            found.append(
                {
                    "type": "scatter",
                    "x": columns.tolist(),
                    "y": rows.tolist(),
                    "mode": "markers",
                    "name": name,
                    "marker": {
                        "symbol": symbol,
                        "size": 11,
                        "color": fill,
                        "line": {"color": outline, "width": 1.5},
                    },
                    "hoverinfo": "skip" if name == "chosen" else "name",
                    "showlegend": True,
                }
            )
    return found


def _in_two_lines(method: str) -> str:
    """Return a recipe's name so that it leaves room for the map on a phone."""
    text = sanitize_name(method, 28)
    end = len(text) if len(text) <= 16 else 1 + max(text.rfind(sign, 9, 16) for sign in "+:,") or 14
    return "<br>".join(plotly_label(line) for line in (text[:end], text[end:]) if line)


def _layout(methods: list[str], names: list[str], words: str) -> dict[str, Any]:
    """Return the axes: places with names, so that names may be equal when they are shortened."""
    return {
        "xaxis": {
            "title": {"text": words, "standoff": 10},
            "tickvals": list(range(len(names))),
            "ticktext": names,
            "range": [-0.5, len(names) - 0.5],
            "showgrid": False,
            "zeroline": False,
            "automargin": True,
        },
        "yaxis": {
            "tickvals": list(range(len(methods))),
            "ticktext": [_in_two_lines(method) for method in methods],
            "tickfont": {"size": 11},
            "range": [len(methods) - 0.5, -0.5],
            "showgrid": False,
            "zeroline": False,
            "automargin": True,
        },
        "legend": {"orientation": "h", "y": 1.0, "yanchor": "bottom", "x": 0},
    }
