"""The figure of an experiment: by step above, by time below, a column a setting."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from asgrad.experiments import Comparison
from asgrad.report.figures import axis_label, common_curves, legend_handles, line_styles

_DEEPEST = 1e-5  # of the highest: who comes to rounding errors would press all others together
_LETTERS_AN_INCH = 13  # of a legend
_POINTS = 400  # of a curve: more than the figure has pixels for


class Curve(NamedTuple):
    """What a method's measure was, along both axes."""

    by_step: tuple[np.ndarray, np.ndarray]
    by_time: tuple[np.ndarray, np.ndarray]


def curves_of(found: Comparison) -> dict[str, dict[str, Curve]]:
    """Return, by panel and method, the medians over the seeds at the chosen stepsizes."""
    curves: dict[str, dict[str, Curve]] = {panel.name: {} for panel in found.panels}
    for line in found.lines:
        if np.isnan(line.stepsize):
            continue
        runs = found.runs(line.panel, line.method)
        both = [
            common_curves(runs, line.stepsize, found.rule.measure, axis)
            for axis in ("steps", "times")
        ]
        medians = [(grid, np.median(values, axis=0)) for grid, values in both]
        curves[line.panel][line.method] = Curve(*medians)
    return curves


def draw(
    found: Comparison, others: Mapping[str, Mapping[str, Curve]], step: str = "server step"
) -> Any:
    """Return a matplotlib figure of a comparison, and of `others` by panel and name.

    `step` says what a step is.
    """
    from matplotlib.figure import Figure

    curves = {panel: {**own, **others.get(panel, {})} for panel, own in curves_of(found).items()}
    names = [cell.method for cell in found.cells]
    methods = list(dict.fromkeys([*names, *(name for of in others.values() for name in of)]))
    styles = line_styles(methods)
    figure = Figure(figsize=(2.0 + 2.5 * max(len(curves), 2), 5.2), layout="constrained")
    rows = figure.subplots(2, len(curves), sharey=True, squeeze=False)
    for column, (panel, lines) in enumerate(curves.items()):
        for row, words in enumerate((step, "time (s)")):
            axes = rows[row, column]
            for method in (each for each in methods if each in lines):
                grid, values = lines[method][row]
                thin = np.unique(np.linspace(0, grid.size - 1, _POINTS).round().astype(int))
                axes.plot(
                    grid[thin], values[thin], label=method, linewidth=1.4, **styles[method]
                )  # fmt: skip
            axes.set(xlabel=words, yscale="log")
            axes.set_xlim(left=0)
            axes.grid(alpha=0.25)
        rows[0, column].set_title(panel, fontsize=10)
    lowest, highest = rows[0, 0].get_ylim()  # all share it
    rows[0, 0].set_ylim(bottom=max(lowest, _DEEPEST * highest))
    for axes in rows[:, 0]:
        axes.set_ylabel(axis_label(found.rule.judged))
    handles = legend_handles(figure)
    beside = int(_LETTERS_AN_INCH * figure.get_figwidth()) // (max(map(len, handles)) + 6)
    figure.legend(
        handles.values(), handles.keys(), loc="outside lower center",
        ncols=min(max(1, beside), 4), fontsize=9,
    )  # fmt: skip
    return figure
