"""The Matplotlib renderer of a `CurveChart`. Importing this loads Matplotlib."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.lines import Line2D

from asgrad.engine.replay.curve_chart import CurveChart, Series, name_band

BAND_PREFIX = "_band: "  # legends skip labels with a leading underscore
_TARGET: dict[str, Any] = {"color": "#555555", "linewidth": 0.8, "dashes": (5, 3), "zorder": 1.5}
_TICK_STEPS = {(1,): 4, (1, 3): 4, (1, 2, 5): 3, (1, 1.5, 2, 3, 5, 7): 3}
"""Ticks per decade, sparsest first, with the number of them that suffices for an axis."""
_MAX_TICKS = 6


def draw_chart(
    axes: Axes, chart: CurveChart, styles: Mapping[str, Any], max_points: int | None = None
) -> list[Line2D]:
    """Draw `chart` with the `styles` of its series. Return their lines, then the targets' lines."""
    earlier = axes.dataLim.frozen()
    if chart.x.scale == "log":  # x = 0 stays in the lines, for a user who changes the scale
        axes.set_xscale("log", nonpositive="mask")
        format_ticks(axes.xaxis)
    lines = [
        draw_series(axes, series.select(max_points=max_points), **styles[name])
        for name, series in chart.series.items()
    ]
    for target in chart.targets:
        is_named = "target" in axes.get_legend_handles_labels()[1]
        lines.append(axes.axhline(target, label=None if is_named else "target", **_TARGET))
    # Unlike set_ylim, the data limits leave autoscaling on for later curves and shared axes.
    axes.dataLim.set(earlier)
    axes.update_datalim([(x, 1) for x in chart.x.span], updatey=False)
    axes.update_datalim([(1, y) for y in chart.y.span], updatex=False)
    if lines:
        lines[0].sticky_edges.x.append(0)  # no margin before the start
    axes.set_yscale(chart.y.scale)
    format_ticks(axes.yaxis, chart.y.is_percent)
    axes.autoscale_view()
    axes.set_xlabel(chart.x.label)
    axes.set_ylabel(chart.y.label, parse_math=False)
    return lines


def draw_series(axes: Axes, series: Series, **style: Any) -> Line2D:
    """Draw the median of `series` in `style`, and its band if it has several seeds."""
    shown = series.select(axes.get_xscale())
    (line,) = axes.plot(series.x, series.median, **{"marker": "." * (shown.x.size == 1), **style})
    if series.n_seeds > 1:
        label = f"{BAND_PREFIX}{name_band(series.n_seeds)} of {series.n_seeds} seeds"
        color = line.get_color()
        axes.fill_between(shown.x, shown.low, shown.high, facecolor=color, alpha=0.15, label=label)
    return line


def format_ticks(axis: Axis, is_percent: bool = False) -> None:
    """Give a logarithmic axis a few ticks in plain notation, or an accuracy its percent signs.

    Matplotlib's minor ticks and its labels in math mode take longer than the rest of a figure.
    """
    if axis.get_scale() == "log":
        axis.set_major_locator(_SparseLogLocator())
        axis.set_major_formatter(_PlainLogFormatter(minor_thresholds=(math.inf, math.inf)))
        axis.set_minor_locator(ticker.NullLocator())
    if is_percent:
        axis.set_major_formatter(ticker.PercentFormatter(1))


class _SparseLogLocator(ticker.LogLocator):
    def tick_values(self, vmin: float, vmax: float) -> Any:
        low, high = sorted((vmin, vmax))
        exponents = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
        for steps, n_needed in _TICK_STEPS.items():
            ticks = [float(f"{step}e{exponent}") for exponent in exponents for step in steps]
            if len(ticks := [tick for tick in ticks if low <= tick <= high]) >= n_needed:
                return ticks[:: math.ceil(len(ticks) / _MAX_TICKS)]
        return ticker.MaxNLocator(4).tick_values(low, high)


class _PlainLogFormatter(ticker.LogFormatterSciNotation):
    """Writes 0.2 instead of 2 × 10⁻¹, unless a tick of the axis needs an exponent."""

    def format_ticks(self, values: list[float]) -> list[str]:
        plain = [f"{value:g}" for value in values]
        return super().format_ticks(values) if "e" in "".join(plain) else plain
