"""Default figure of a comparison experiment: tuned curves, in one panel per scenario."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from asgrad._display.curves import common_curves
from asgrad._display.figures import legend_handles
from asgrad._display.labels import method_name
from asgrad._display.styles import line_styles
from asgrad.engine.replay.curve_chart import Panel, make_charts, summarize_seeds
from asgrad.experiments import Comparison
from asgrad.experiments.papers.experiment import Curve

if TYPE_CHECKING:
    from matplotlib.figure import Figure
    from numpy.typing import ArrayLike

# Lower axis limit relative to the initial value. Without it, a method that converges to rounding
# error would squeeze all other curves together.
_MIN_RELATIVE_Y = 1e-6
_LEGEND_CHARS_PER_INCH = 13
_PANELS_INCHES, _LEGEND_ROW_INCHES = 2.7, 0.2  # heights
_MAX_POINTS = 400  # per curve; more than a panel has pixels


def plot_seeds(axes: Any, x: ArrayLike, values: ArrayLike, **style: Any) -> None:
    """Plot the median of `values`, which has one row per seed, and shade the spread of the seeds.

    The band is that of a comparison's figures. `style` is passed to `axes.plot`.
    """
    from asgrad.engine.replay.curve_plot import draw_series

    draw_series(axes, summarize_seeds(x, values), **style)


def describe_bands(figure: Figure) -> str:
    """Return a sentence on the bands in `figure`; empty without any."""
    from asgrad.engine.replay.curve_plot import BAND_PREFIX

    labels = (str(band.get_label()) for axes in figure.axes for band in axes.collections)
    names = sorted({x.removeprefix(BAND_PREFIX) for x in labels if x.startswith(BAND_PREFIX)})
    return f"Bands show the {' or the '.join(names)} around the median." if names else ""


def draw_comparison(
    comparison: Comparison,
    extra_curves: Mapping[str, Mapping[str, Curve]],
    step_label: str = "server step",
) -> Figure:
    """Return a matplotlib figure of a comparison, along the axis of its budget.

    Only on that axis do all runs end together, where their stepsizes were chosen. On the other, a
    verdict tunes each pair of methods again for its common end, which one curve cannot show.

    Parameters
    ----------
    comparison : Comparison
        The finished comparison.
    extra_curves : mapping
        Additional curves, by scenario and label. One with a method's label replaces its curve.
    step_label : str
        Label of the step axis.
    """
    from asgrad._display.paper_figure import PaperFigure
    from asgrad.engine.replay.curve_plot import draw_chart

    is_timed, metric = comparison.horizon.until_time is not None, comparison.rule.metric
    axis = "times" if is_timed else "steps"
    curves: dict[str, dict[str, Any]] = {scenario.name: {} for scenario in comparison.scenarios}
    for line in (line for line in comparison.lines if not np.isnan(line.stepsize)):
        runs = comparison.runs(line.scenario, line.method)
        curves[line.scenario][line.method] = common_curves(runs, line.stepsize, metric.name, axis)
    for scenario, lines in curves.items():
        for name, (by_step, by_time) in extra_curves.get(scenario, {}).items():
            lines[name] = by_time if is_timed else by_step
    extra_names = (name for extra in extra_curves.values() for name in extra)
    methods = list(dict.fromkeys([*(cell.method for cell in comparison.cells), *extra_names]))
    styles = line_styles(methods)
    for method, style in styles.items():
        style.update(label=method_name(method), linewidth=1.4)
    inputs = [Panel({m: c[m] for m in methods if m in c}, metric) for c in curves.values()]
    charts = make_charts(inputs, axis, scales=("linear", "log"))  # as in the papers
    figure = PaperFigure(layout="constrained")
    figure.set_figwidth(2.0 + 2.5 * max(len(curves), 2))
    (panels,) = figure.subplots(1, len(curves), sharey=True, squeeze=False)
    for axes, scenario, chart in zip(panels, curves, charts, strict=True):
        draw_chart(axes, chart, styles, _MAX_POINTS)
        axes.set_xlabel(chart.x.label if is_timed else step_label)
        axes.label_outer()
        axes.locator_params(axis="x", nbins=4)
        axes.grid(alpha=0.25)
        axes.set_title(scenario, fontsize=10)
    lowest, _ = panels[0].get_ylim()  # the y axis is shared
    starts = (series.median[0] for chart in charts for series in chart.series.values())
    initial = min(filter(np.isfinite, starts), default=0.0)
    panels[0].set_ylim(bottom=max(lowest, _MIN_RELATIVE_Y * initial))
    handles = legend_handles(figure)
    n_columns = int(_LEGEND_CHARS_PER_INCH * figure.get_figwidth()) // (max(map(len, handles)) + 6)
    n_columns = min(max(1, n_columns), 4)
    figure.set_figheight(_PANELS_INCHES + _LEGEND_ROW_INCHES * np.ceil(len(handles) / n_columns))
    figure.legend(
        handles.values(), handles.keys(), loc="outside lower center", ncols=n_columns, fontsize=9
    )
    return figure
