"""Figures for publications, sized for a paper's column: curves, times to target and sweeps.

Methods differ in marker and dash pattern as well as in color, so that they are distinguishable in
grayscale. Subplots (panels) share their scales.
"""

from __future__ import annotations

import math
import textwrap
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from asgrad._runs.compare_result import ComparisonResult
from asgrad._runs.stepsize_selection import MEASURES
from asgrad.errors import ArgumentTypeError, AsgradError, check_choice, short_repr
from asgrad.report.curves import AXIS_LABELS, common_curves, seed_band
from asgrad.report.export.method_selection import MethodSelection
from asgrad.report.export.sweep_layout import Series, SweepLayout, miss_label
from asgrad.report.export.tables import outcome_text, target_heading
from asgrad.report.labels import axis_label, literal_text
from asgrad.report.styles import method_color

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_COLUMN_WIDTH, _PAGE_WIDTH, _PANEL_HEIGHT = 3.3, 6.75, 2.2  # inches
_FONT_SIZE = 8  # points
_CHARS_PER_INCH = 16
_MARKERS = "os^Dv<>PXph*"
_DASHES = ("-", (0, (4, 1.5)), (0, (1, 1.2)), (0, (5, 1.2, 1, 1.2)), (0, (8, 2)))
_X_AXES = {"time": "times", "step": "steps", "gradients": "gradients"}
_GRAY = "#555555"


class _Canvas:
    """The Matplotlib axes of a figure's subplots (panels): newly created, or supplied by the user.

    If the user passes a single axes, all panels are drawn into it, and their titles go into the
    legend.
    """

    def __init__(self, titles: Sequence[str], ax: object, height: float = _PANEL_HEIGHT):
        from matplotlib.axes import Axes

        self.titles, self.is_new = titles, ax is None
        self.handles: dict[tuple[str, str], Any] = {}
        self.axes: list[Axes] = (
            self._new_axes(height) if ax is None else list(np.ravel(np.array(ax, dtype=object)))
        )
        if len(self.axes) not in (1, len(titles)) or not all(
            isinstance(axes, Axes) for axes in self.axes
        ):
            several = f" or {len(titles)} of them, one per panel" if len(titles) > 1 else ""
            raise ArgumentTypeError(
                f"plot: ax must be a Matplotlib Axes{several}, got {short_repr(ax)}."
            )
        self.is_overlaid = len(self.axes) < len(titles)
        self.font: dict[str, Any] = {"fontsize": _FONT_SIZE} if self.is_new else {}
        self.figure: Figure = self.axes[0].figure.figure  # the root of a subfigure
        for axes, title in zip(self.axes, titles, strict=False):
            if title and not self.is_overlaid:
                axes.set_title(_wrap(title, 34), usetex=False, **self.font)

    def _new_axes(self, height: float) -> list[Axes]:
        """Create a figure as wide as a column for one panel, and as a page for several."""
        from asgrad.report.export.font_embedding import PaperFigure

        n = len(self.titles)
        self.n_columns = 2 if n == 4 else min(n, 3)
        n_rows = -(-n // self.n_columns)
        size = _COLUMN_WIDTH if n == 1 else _PAGE_WIDTH, height * n_rows
        figure = PaperFigure(figsize=size, dpi=200, layout="constrained")
        grid = figure.subplots(n_rows, self.n_columns, sharex=True, sharey=True, squeeze=False)
        for axes in grid.flat[n:]:
            axes.remove()
        for i, axes in enumerate(grid.flat[:n]):
            axes.tick_params(which="both", labelsize=_FONT_SIZE - 1)
            axes.tick_params(labelbottom=i + self.n_columns >= n)
            axes.yaxis.get_offset_text().set_fontsize(_FONT_SIZE - 1)
            axes.xaxis.get_offset_text().set_fontsize(_FONT_SIZE - 1)
            axes.spines[["top", "right"]].set_visible(False)
            axes.set_axisbelow(True)
            axes.grid(color="#e4e4e4", linewidth=0.5)
        return list(grid.flat[:n])

    def panel(self, i: int) -> Axes:
        """Return the Matplotlib axes in which subplot `i` is drawn."""
        return self.axes[0 if self.is_overlaid else i]

    def line(
        self, i: int, selection: MethodSelection, method: str, *xy: np.ndarray, **options: Any
    ) -> Any:
        """Draw the curve `xy` of `method` in subplot `i`, add it to the legend and return it."""
        index, label = selection.all_methods.index(method), selection.labels[method]
        title = self.titles[i] if self.is_overlaid else ""
        style = {
            "color": method_color(method),
            "marker": _MARKERS[index % len(_MARKERS)],
            "linestyle": _DASHES[(i if self.is_overlaid else index) % len(_DASHES)],
            "fillstyle": ("full", "none", "left", "top")[i % 4 * self.is_overlaid],
            "linewidth": 1.2,
            "markersize": 4,
            "label": literal_text(f"{label}, {title}" if title else label, 200),
        }
        (line,) = self.panel(i).plot(*xy, **(style | options))
        self.handles[method, title] = line
        return line

    def finish(self, xlabel: str, ylabel: str) -> Figure:
        """Label the axes, add the legend and return the figure."""
        for i, axes in enumerate(self.axes):
            if not self.is_new or i + self.n_columns >= len(self.axes):
                axes.set_xlabel(_wrap(xlabel, 36), usetex=False, **self.font)
            if not self.is_new or i % self.n_columns == 0:
                axes.set_ylabel(_wrap(ylabel, 26), usetex=False, **self.font)
        handles = list(self.handles.values())
        if handles and self.is_new:
            width, height = self.figure.get_size_inches()
            n_chars = int(_CHARS_PER_INCH * width)
            labels = [textwrap.fill(h.get_label(), n_chars - 8) for h in handles]
            n_columns = min(max(n_chars // (max(map(len, labels)) + 7), 1), len(labels))
            n_lines = -(-sum(label.count("\n") + 1 for label in labels) // n_columns)
            self.figure.set_size_inches(width, height + 0.16 * n_lines + 0.1)
            self.figure.legend(
                handles, labels, loc="outside lower center", ncols=n_columns, frameon=False,
                fontsize=_FONT_SIZE - 1, handlelength=3, columnspacing=1.2,
            )  # fmt: skip
        elif handles:
            self.axes[0].legend(fontsize="small", handlelength=3)
        return self.figure


def _wrap(text: str, width: int) -> str:
    """Escape `text` and break it into lines, but not in an inequality or before a unit."""
    for part in (" ≤ ", " ≥ ", " (s)"):
        text = text.replace(part, part.replace(" ", "\ue000"))
    return textwrap.fill(literal_text(text, 200), width).replace("\ue000", " ")


def _format_y_axis(axes: Axes, metric: str) -> None:
    """Show accuracies in percent, and label a short logarithmic axis at 1, 2 and 5."""
    from matplotlib.ticker import LogLocator, PercentFormatter

    low, high = axes.get_ylim()
    if metric == "accuracy":
        axes.yaxis.set_major_formatter(PercentFormatter(1))
    elif axes.get_yscale() == "log" and high < 500 * low:
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        axes.yaxis.set_major_formatter("{x:g}")
        axes.yaxis.set_minor_formatter("")


def plot_curves(
    run: ComparisonResult, selection: MethodSelection, x: str | None, ax: object
) -> Figure:
    """Plot the median curve of each method, with a band over seeds and a panel per scenario."""
    x = "time" if x is None else x
    abscissa = x if x in _X_AXES.values() else _X_AXES[check_choice("x", x, _X_AXES)]
    measure = MEASURES[selection.metric]
    canvas = _Canvas([scenario.label for scenario in run.panels], ax)
    drawn = []
    for i, scenario in enumerate(run.panels):
        axes = canvas.panel(i)
        stepsizes = {o.method: o.stepsize for o in selection.outcomes if o.scenario is scenario}
        diverged = []
        for j, method in enumerate(m for m in selection.labels if m in stepsizes):
            if math.isnan(stepsizes[method]):
                diverged.append(selection.labels[method])
                continue
            runs = run.runs(scenario.name, method)
            grid, curves = common_curves(runs, stepsizes[method], measure.name, abscissa)
            drawn.append(np.median(curves, axis=0))
            stride = max(grid.size // 6, 1)  # markers are staggered, so that none hides another
            every = stride * (j + 1) // (len(stepsizes) + 1), stride
            line = canvas.line(i, selection, method, grid, drawn[-1], markevery=every)
            if len(runs) > 1:
                low, high, _ = seed_band(curves)
                axes.fill_between(grid, low, high, color=line.get_color(), alpha=0.15, linewidth=0)
        if diverged:
            note = _wrap(f"diverged: {', '.join(diverged)}", 36)
            axes.text(
                0.98, 0.98, note, ha="right", va="top", color=_GRAY, transform=axes.transAxes,
                **canvas.font,
            )  # fmt: skip
        for target in scenario.targets if measure == run.rule.judged else ():
            style: dict[str, Any] = {"color": _GRAY, "linewidth": 0.6, "zorder": 1}
            canvas.handles.pop(("", "target"), None)  # one legend entry, after the methods
            label = "target" if canvas.is_new or (i, target) == (0, scenario.targets[0]) else None
            canvas.handles["", "target"] = axes.axhline(target, label=label, **style)
    values = np.concatenate([[], *drawn])
    values = values[np.isfinite(values)]
    is_log = measure.sign > 0 and values.size and 0 < 10 * values.min() < values.max()
    for axes in canvas.axes:
        axes.set_yscale("log" if is_log else "linear")
        axes.set_xlim(left=0)
        _format_y_axis(axes, measure.name)
    return canvas.finish(AXIS_LABELS[abscissa], axis_label(measure))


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
    canvas = _Canvas(titles, ax, 0.8 + 0.3 * len(selection.labels))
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
            axes.text(0.015 * limit, y + offset, text, va="bottom", fontsize=_FONT_SIZE - 1)
        names = [_wrap(label, 22) for label in selection.labels.values()]
        axes.set_yticks(range(len(names)), names, usetex=False)
        axes.set(xlim=(0, limit), ylim=(len(names) - 0.6, -0.8))
        axes.grid(False)
    return canvas.finish(f"{selection.metric.replace('_', ' ')} (s)", "")


def plot_sweep(selection: MethodSelection, layout: SweepLayout, ax: object = None) -> Figure:
    """Plot medians against a varied setting, with bars for the range over seeds."""
    canvas = _Canvas([title for title, _ in layout.panels], ax)
    for i, (_, panel) in enumerate(layout.panels):
        for method, series in panel.items():
            _draw_series(canvas, i, selection, layout, method, series)
    names = [literal_text(text, 40) for text in layout.ticks]
    width = _PAGE_WIDTH / min(len(canvas.axes), 3) if len(canvas.axes) > 1 else _COLUMN_WIDTH
    is_crowded = max(map(len, names), default=0) > _CHARS_PER_INCH * (width - 1) * layout.tick_gap
    if is_crowded and canvas.is_new:  # slanted labels need height
        canvas.figure.set_figheight(canvas.figure.get_figheight() + 0.03 * max(map(len, names)))
    slant: dict[str, Any] = {"rotation": 30, "ha": "right", "rotation_mode": "anchor"}
    for axes in canvas.axes:
        axes.set(xscale="log" if layout.x_scale == "log" else "linear", yscale=layout.y_scale)
    for axes in canvas.axes:  # after all scales are set, because each resets the shared ticks
        axes.set_ylim(layout.y_range)
        _format_y_axis(axes, selection.metric)
        if names:
            positions = list(layout.ticks.values())
            axes.set_xticks(positions, names, usetex=False, **(slant if is_crowded else {}))
            axes.set_xticks([], minor=True)
        if layout.x_scale == "category":
            axes.set_xlim(-0.5, len(names) - 0.5)
            axes.grid(False, axis="x")
        else:
            axes.margins(x=0.1)
        if layout.miss_band:
            bottom, center, top = layout.miss_band
            axes.axhspan(bottom, top, color="#ececec", linewidth=0, zorder=0.8)
            has_values = any(
                np.isfinite(o.values(selection.metric)).any() for o in selection.outcomes
            )
            ticks = [y for y in axes.get_yticks() if has_values and layout.y_range[0] <= y < bottom]
            labels = axes.yaxis.get_major_formatter().format_ticks(ticks)
            if axes.yaxis.get_major_formatter().get_offset():  # fixed labels have no offset
                labels = [f"{y:.6g}" for y in ticks]
            if center not in axes.get_yticks():  # shared axes have them already
                axes.set_yticks([*ticks, center], [*labels, miss_label(selection)])
                axes.set_yticks([], minor=True)
    return canvas.finish(layout.x, selection.quantity)


def _draw_series(
    canvas: _Canvas,
    i: int,
    selection: MethodSelection,
    layout: SweepLayout,
    method: str,
    series: Series,
) -> None:
    """Draw one method of a sweep in subplot `i`: medians, ranges over seeds, and missed targets."""
    from matplotlib.transforms import offset_copy

    axes, is_category = canvas.panel(i), layout.x_scale == "category"
    median = np.where(np.isfinite(series.median), series.median, np.nan)
    options = {"linestyle": "none"} if is_category else {}
    line = canvas.line(i, selection, method, series.x, median, **options)
    color = line.get_color()
    axes.update_datalim(np.column_stack([series.x, series.x]), updatey=False)  # also of misses
    axes.vlines(series.x, *layout.bars(series), color=color, linewidth=0.8, alpha=0.7)
    if layout.miss_band and series.missed.any():
        rank = list(selection.labels).index(method) - (len(selection.labels) - 1) / 2
        shift = 0 if is_category else rank * min(4.5, 24 / len(selection.labels))
        x = series.x[series.missed]
        axes.plot(
            x, np.full(x.size, layout.miss_band[1]), linestyle="none", marker=line.get_marker(),
            markersize=4, color=color, fillstyle="none", markeredgewidth=0.8,
            transform=offset_copy(axes.transData, canvas.figure, x=shift, units="points"),
        )  # fmt: skip
