"""The figures of a comparison for publications: curves and times to target."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np

from asgrad._display.curves import AXIS_LABELS, common_curves, seed_band
from asgrad._display.labels import axis_label
from asgrad._display.styles import method_color
from asgrad.engine.replay.metrics import METRICS
from asgrad.errors import AsgradError, check_choice, short_repr
from asgrad.experiments.comparison.records import ComparisonLike
from asgrad.experiments.comparison.views.canvas import (
    FONT_SIZE,
    Canvas,
    format_y_axis,
    wrap,
)
from asgrad.experiments.comparison.views.export_tables import outcome_text, target_heading
from asgrad.experiments.comparison.views.method_selection import MethodSelection

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_X_AXES = {"time": "times", "step": "steps", "gradients": "gradients"}
_GRAY = "#555555"


def plot_curves(
    run: ComparisonLike, selection: MethodSelection, x: str | None, ax: object
) -> Figure:
    """Plot the median curve of each method, with a band over seeds and a panel per scenario."""
    x = "time" if x is None else x
    abscissa = x if x in _X_AXES.values() else _X_AXES[check_choice("x", x, _X_AXES)]
    metric = METRICS[selection.metric]
    canvas = Canvas([scenario.label for scenario in run.scenarios], ax)
    drawn = []
    for i, scenario in enumerate(run.scenarios):
        axes = canvas.panel(i)
        stepsizes = {o.method: o.stepsize for o in selection.outcomes if o.scenario is scenario}
        diverged = []
        for j, method in enumerate(m for m in selection.labels if m in stepsizes):
            if math.isnan(stepsizes[method]):
                diverged.append(selection.labels[method])
                continue
            runs = run.runs(scenario.name, method)
            grid, curves = common_curves(runs, stepsizes[method], metric.name, abscissa)
            drawn.append(np.median(curves, axis=0))
            stride = max(grid.size // 6, 1)  # markers are staggered, so that none hides another
            every = stride * (j + 1) // (len(stepsizes) + 1), stride
            line = canvas.line(i, selection, method, grid, drawn[-1], markevery=every)
            if len(runs) > 1:
                low, high, _ = seed_band(curves)
                axes.fill_between(grid, low, high, color=line.get_color(), alpha=0.15, linewidth=0)
        if diverged:
            note = wrap(f"diverged: {', '.join(diverged)}", 36)
            axes.text(
                0.98, 0.98, note, ha="right", va="top", color=_GRAY, transform=axes.transAxes,
                **canvas.font,
            )  # fmt: skip
        for target in scenario.targets if metric == run.rule.metric else ():
            style: dict[str, Any] = {"color": _GRAY, "linewidth": 0.6, "zorder": 1}
            canvas.handles.pop(("", "target"), None)  # one legend entry, after the methods
            label = "target" if canvas.is_new or (i, target) == (0, scenario.targets[0]) else None
            canvas.handles["", "target"] = axes.axhline(target, label=label, **style)
    values = np.concatenate([[], *drawn])
    values = values[np.isfinite(values)]
    is_log = metric.sign > 0 and values.size and 0 < 10 * values.min() < values.max()
    for axes in canvas.axes:
        axes.set_yscale("log" if is_log else "linear")
        axes.set_xlim(left=0)
        format_y_axis(axes, metric.name)
    return canvas.finish(AXIS_LABELS[abscissa], axis_label(metric))


def plot_times(selection: MethodSelection, x: str | None, ax: object) -> Figure:
    """Plot each method's time to the first target as a bar, with a panel per scenario."""
    if x not in (None, "time"):
        raise AsgradError(
            f"plot: x applies only to curves, got x={short_repr(x)} with "
            f"metric={selection.metric!r}; omit x."
        )
    groups = [
        {o.method: o for o in reversed(outcomes)} for outcomes in selection.groups().values()
    ]  # reversed, so that the first target is kept
    titles = [target_heading(next(iter(group.values()))) for group in groups]
    canvas = Canvas(titles, ax, 0.8 + 0.3 * len(selection.labels))
    if canvas.is_overlaid:
        raise AsgradError(f"plot: ax must hold {len(titles)} Axes, one per scenario, got 1.")
    times = [time for group in groups for o in group.values() for time in o.times]
    limit = 1.05 * max(filter(math.isfinite, times), default=0.0) or 1.0
    for axes, group in zip(canvas.axes, groups, strict=True):
        for y, method in enumerate(selection.labels):
            if method not in group:
                continue
            median, low, high = group[method].spread(selection.metric)
            if math.isfinite(median):
                axes.barh(y, median, 0.36, color=method_color(method))
                axes.plot([low, min(high, limit)], [y, y], "|-", color="#888888", linewidth=0.8)
            text = outcome_text(group[method], selection.metric)
            offset = -0.2 if math.isfinite(median) else 0.15
            axes.text(0.015 * limit, y + offset, text, va="bottom", fontsize=FONT_SIZE - 1)
        names = [wrap(label, 22) for label in selection.labels.values()]
        axes.set_yticks(range(len(names)), names, usetex=False)
        axes.set(xlim=(0, limit), ylim=(len(names) - 0.6, -0.8))
        axes.grid(False)
    return canvas.finish(f"{selection.metric.replace('_', ' ')} (s)", "")
