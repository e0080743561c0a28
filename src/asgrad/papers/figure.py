"""Default figure of an experiment: curves by step and by time, one column per scenario."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from asgrad.experiments import Comparison
from asgrad.report.figures import axis_label, common_curves, legend_handles, line_styles
from asgrad.report.labels import method_name

# Lower axis limit relative to the upper one. Without it, a method that converges to rounding error
# would squeeze all other curves together.
_MIN_RELATIVE_Y = 1e-5
_LEGEND_CHARS_PER_INCH = 13
_MAX_POINTS = 400  # per curve; more than a panel has pixels


class Curve(NamedTuple):
    """Metric of one method as (x, y) arrays, by step and by time."""

    by_step: tuple[np.ndarray, np.ndarray]
    by_time: tuple[np.ndarray, np.ndarray]


def median_curves(comparison: Comparison) -> dict[str, dict[str, Curve]]:
    """Return the median curves over the seeds at the best stepsizes, by scenario and method."""
    curves: dict[str, dict[str, Curve]] = {panel.name: {} for panel in comparison.panels}
    for line in comparison.lines:
        if np.isnan(line.stepsize):
            continue
        runs = comparison.runs(line.panel, line.method)
        both = [
            common_curves(runs, line.stepsize, comparison.rule.measure, axis)
            for axis in ("steps", "times")
        ]
        medians = [(grid, np.median(values, axis=0)) for grid, values in both]
        curves[line.panel][line.method] = Curve(*medians)
    return curves


def draw(
    comparison: Comparison,
    extra_curves: Mapping[str, Mapping[str, Curve]],
    step_label: str = "server step",
) -> Any:
    """Return a matplotlib figure of a comparison.

    Parameters
    ----------
    comparison : Comparison
        The finished comparison.
    extra_curves : mapping
        Additional curves, by scenario and label.
    step_label : str
        Label of the step axis.
    """
    from matplotlib.figure import Figure

    curves = {
        panel: {**lines, **extra_curves.get(panel, {})}
        for panel, lines in median_curves(comparison).items()
    }
    names = [cell.method for cell in comparison.cells]
    methods = list(
        dict.fromkeys([*names, *(name for extra in extra_curves.values() for name in extra)])
    )
    styles = line_styles(methods)
    figure = Figure(figsize=(2.0 + 2.5 * max(len(curves), 2), 5.2), layout="constrained")
    rows = figure.subplots(2, len(curves), sharey=True, squeeze=False)
    for column, (panel, lines) in enumerate(curves.items()):
        for row, xlabel in enumerate((step_label, "time (s)")):
            axes = rows[row, column]
            for method in (candidate for candidate in methods if candidate in lines):
                grid, values = lines[method][row]
                indices = np.unique(np.linspace(0, grid.size - 1, _MAX_POINTS).round().astype(int))
                axes.plot(
                    grid[indices],
                    values[indices],
                    label=method_name(method),
                    linewidth=1.4,
                    **styles[method],
                )
            axes.set(xlabel=xlabel, yscale="log")
            axes.set_xlim(left=0)
            axes.grid(alpha=0.25)
        rows[0, column].set_title(panel, fontsize=10)
    lowest, highest = rows[0, 0].get_ylim()  # the y axis is shared
    rows[0, 0].set_ylim(bottom=max(lowest, _MIN_RELATIVE_Y * highest))
    for axes in rows[:, 0]:
        axes.set_ylabel(axis_label(comparison.rule.judged))
    handles = legend_handles(figure)
    n_columns = int(_LEGEND_CHARS_PER_INCH * figure.get_figwidth()) // (max(map(len, handles)) + 6)
    figure.legend(
        handles.values(),
        handles.keys(),
        loc="outside lower center",
        ncols=min(max(1, n_columns), 4),
        fontsize=9,
    )
    return figure
