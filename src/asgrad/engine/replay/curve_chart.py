"""A chart of curves as plain data. Every figure and report draws it, so their axes agree."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from asgrad.engine.replay.metrics import METRICS, Metric

AXIS_LABELS = {
    "times": "time (s)",
    "steps": "server step",
    "gradients": "gradients computed",
    "tokens": "scored tokens",
    "jobs": "client trips",
    "upload_bytes": "bytes uploaded by all workers",
}
_MANY_SEEDS = 10  # their extremes depend more on their number than on the method
_LOG_RATIO = 10  # values that span more than this factor get a logarithmic axis
_ZERO_ERROR = 1e-6  # of the largest value; rounding or an inexact f* can make a zero this negative
_BLOWN_UP = 1e3  # relative to the initial value, or to 1
_SHOWN_GROWTH = 10  # relative to the initial value, or to the final one unless that has blown up


class Panel(NamedTuple):
    """The input of one chart. `curves` has x and the values, with a row per seed, by name."""

    curves: Mapping[str, tuple[ArrayLike, ArrayLike]]
    metric: Metric
    targets: Sequence[float] = ()


class Series(NamedTuple):
    """The median of a curve over the seeds, and the edges of its band."""

    x: np.ndarray
    median: np.ndarray
    low: np.ndarray
    high: np.ndarray
    n_seeds: int

    def select(self, scale: str = "linear", max_points: int | None = None) -> Series:
        """Return at most `max_points` evenly spaced points that an x-axis of `scale` can show."""
        kept = np.flatnonzero((self.x > 0) | (scale != "log"))
        if max_points and kept.size > max_points:
            kept = kept[np.linspace(0, kept.size - 1, max_points).round().astype(int)]
        return Series(
            self.x[kept], self.median[kept], self.low[kept], self.high[kept], self.n_seeds
        )


class Axis(NamedTuple):
    """An axis of a chart, whose `scale` is "linear" or "log"."""

    label: str
    scale: str
    span: list[float]
    """The lowest, lowest positive and highest value to show, sorted and without repetitions."""
    is_percent: bool = False


class CurveChart(NamedTuple):
    """The series of a chart by name, its target values and its axes."""

    series: dict[str, Series]
    targets: list[float]
    x: Axis
    y: Axis
    lower_is_better: bool


def make_charts(
    panels: Sequence[Panel],
    axis: str,
    *,
    ranks_times: bool = False,
    best_so_far: bool = False,
    scales: tuple[str, str] | None = None,
    drawn: Sequence[float] = (),
) -> list[CurveChart]:
    """Return a chart for each of `panels`, along an `axis` of `AXIS_LABELS`. All share the scales.

    Time is logarithmic if the run `ranks_times` to a target. Otherwise the end of the runs matters,
    which a logarithmic axis would compress. Other x-axes are logarithmic if the lengths of the
    curves differ by more than a factor of ten. A metric for which lower is better is logarithmic if
    it is not negative, and either spans more than that factor or is a gap such as f − f*.

    `scales` states the scales of x and y instead. `drawn` has values that the y-axis already shows.
    """
    sign = panels[0].metric.sign
    groups = [
        {name: summarize_seeds(*xy, sign, best_so_far) for name, xy in panel.curves.items()}
        for panel in panels
    ]
    spans = [
        _find_span(drawn, panel.targets, *(_cap_growth(s, panel.metric) for s in group.values()))
        for panel, group in zip(panels, groups, strict=True)
    ]
    ends = [series.x[-1] for group in groups for series in group.values()] or [0]
    is_log = ranks_times if axis == "times" else 0 < _LOG_RATIO * min(ends) < max(ends)
    x_scale, y_scale = scales or (
        "log" if is_log and max(ends) > 0 else "linear",
        _choose_y_scale(_find_span(*spans), panels[0].metric),
    )
    charts = []
    for (_, metric, targets), group, span in zip(panels, groups, spans, strict=True):
        label = metric.axis_label + ", best so far" * best_so_far
        x_span = _find_x_span(list(group.values()), x_scale, sign, targets)
        x = Axis(AXIS_LABELS[axis], x_scale, x_span)
        y = Axis(label, y_scale, span, metric.is_percent)
        charts.append(CurveChart(group, list(targets), x, y, sign > 0))
    return charts


def summarize_seeds(
    x: ArrayLike, values: ArrayLike, sign: float = 1.0, best_so_far: bool = False
) -> Series:
    """Return the median and the band of `values`, which has a row per seed; see `Metric.sign`."""
    curves = np.atleast_2d(np.where(np.isfinite(values), values, np.nan))
    if best_so_far:
        curves = sign * np.fmin.accumulate(sign * curves, axis=1)
    curves = fill_diverged(curves, sign)
    low, high = curves.min(axis=0), curves.max(axis=0)
    if len(curves) >= _MANY_SEEDS:
        low, high = np.quantile(curves, (0.25, 0.75), axis=0)
    return Series(np.asarray(x), np.median(curves, axis=0), low, high, len(curves))


def name_band(n_seeds: int) -> str:
    """Return what the band of a curve shows."""
    return "range" if n_seeds < _MANY_SEEDS else "interquartile range"


def fill_diverged(curves: np.ndarray, sign: float) -> np.ndarray:
    """Give a minority of NaN seeds the worst value of the others, which keeps the median exact."""
    diverged = np.isnan(curves)
    worst = sign * np.fmax.reduce(sign * curves, axis=0)
    return np.where(diverged & (2 * diverged.sum(axis=0) < len(curves)), worst, curves)


def _choose_y_scale(span: list[float], metric: Metric) -> str:
    if metric.sign < 0 or not span or span[0] <= -_ZERO_ERROR * span[-1]:
        return "linear"
    lowest = min(value for value in span if value > 0)
    return "log" if metric.is_gap or span[-1] > _LOG_RATIO * lowest else "linear"


def _cap_growth(series: Series, metric: Metric) -> np.ndarray:
    """Return the values that the y-axis covers. A spike or a divergence would flatten the rest."""
    values = np.array([series.median, series.low, series.high])
    initial, final = np.abs(values[:, :1]), values[:, -1:]
    if metric.sign < 0 or (metric.name not in METRICS and np.isfinite(final).all()):
        return values  # a callback's metric may grow for good reasons
    sizes = np.fmax(initial, np.where(final <= _BLOWN_UP * np.fmax(initial, 1), final, 0))
    return np.asarray(np.minimum(values, _SHOWN_GROWTH * np.where(sizes > 0, sizes, 1)))


def _find_x_span(
    curves: list[Series], scale: str, sign: float, targets: Sequence[float]
) -> list[float]:
    """Return the ends of the x-axis. A logarithmic one skips early decades without progress."""
    xs = [series.x[series.x > 0] for series in curves]
    if scale != "log" or not (span := _find_span(*xs)):
        return _find_span([0], *xs)
    hits = [s.x[(s.x > 0) & (sign * s.median <= sign * t)] for s in curves for t in targets]
    first_hit = min(_find_span(*hits), default=np.inf)
    return [min(max(span[0], min(span[-1] / 500, first_hit / 20)), span[-1] / 2), span[-1]]


def _find_span(*arrays: ArrayLike) -> list[float]:
    """Return the `Axis.span` of the finite values in `arrays`."""
    values = np.concatenate([[], *map(np.ravel, arrays)])
    values = values[np.isfinite(values)]
    parts = [part for part in (values, values[values > 0]) if part.size]
    return sorted({float(end) for part in parts for end in (part.min(), part.max())})
