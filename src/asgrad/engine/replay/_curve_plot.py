"""Drawing of one run's curves into axes that may already hold those of other runs."""

from __future__ import annotations

import numpy as np
from matplotlib.axes import Axes
from matplotlib.ticker import LogFormatter, PercentFormatter

from asgrad.engine.replay.metrics import METRICS, is_positive_gap

_MAX_MARKED_POINTS = 20
_BLOWN_UP = 1e3  # relative to the initial value, or to 1
_SHOWN_GROWTH = 10  # the axis follows a diverging curve up to this multiple of its initial value


class _PlainLogFormatter(LogFormatter):
    """Labels the ticks of a logarithmic axis as 0.2 instead of 2 × 10⁻¹."""

    def __call__(self, x: float, pos: int | None = None) -> str:
        return f"{x:g}" if super().__call__(x, pos) else ""


def draw_curve(
    ax: Axes, x: np.ndarray, values: np.ndarray, diverged: np.ndarray, metric: str, label: str
) -> None:
    """Draw the median and the range of `values`, of shape (n_evaluations, n_seeds).

    `diverged` has one flag per seed.
    """
    is_evaluated = np.isfinite(values).any(axis=1)
    # A diverged seed counts as the worst. Without it, the median would improve.
    worst = -np.inf if metric == "accuracy" else np.inf
    ranked = np.where(np.isfinite(values), values, worst)[is_evaluated]
    median = np.median(ranked, axis=1)
    marker = "o" if np.isfinite(median).sum() <= _MAX_MARKED_POINTS else ""
    # Matplotlib parses "$" as math, and omits legend entries that start with "_".
    label = " " * label.startswith("_") + label.replace("$", r"\$")

    limits = ax.dataLim.frozen()
    (line,) = ax.plot(x[is_evaluated], median, marker=marker, markersize=4, label=label)
    if values.shape[1] > 1:
        band = ranked.min(axis=1), ranked.max(axis=1)
        ax.fill_between(x[is_evaluated], *band, facecolor=line.get_color(), alpha=0.2)
    # Unlike set_ylim, the data limits leave autoscaling on for later curves.
    ax.dataLim.set(limits)
    shown = _select_shown(values[is_evaluated], diverged, metric)
    if shown.size:
        ax.update_datalim([(x[0], shown.min()), (x[-1], shown.max())])


def format_axes(ax: Axes, metric: str, x_label: str, is_gap: bool = False) -> None:
    """Set the scale, the labels and the legend for all curves in `ax`."""
    is_error = metric in METRICS and metric != "accuracy"
    is_log = is_error and ax.dataLim.y0 >= 0 and ax.dataLim.y1 > 0
    if is_log or (is_gap and is_positive_gap(ax.dataLim.intervaly)):
        ax.set_yscale("log")
        ax.yaxis.set_major_formatter(_PlainLogFormatter())
        ax.yaxis.set_minor_formatter(_PlainLogFormatter(minor_thresholds=(2, 0.5)))
    else:
        ax.set_yscale("linear")
    if metric == "accuracy":
        ax.yaxis.set_major_formatter(PercentFormatter(1))
    ax.autoscale_view()
    ax.set_xlabel(x_label)
    ax.set_ylabel(METRICS[metric].words if metric in METRICS else metric, parse_math=False)
    ax.legend()


def _select_shown(values: np.ndarray, diverged: np.ndarray, metric: str) -> np.ndarray:
    """Return the finite values that the y-axis must cover; those of diverging seeds are capped."""
    is_finite = np.isfinite(values)
    if values.size and metric != "accuracy":
        sizes = np.abs(values)
        initial = np.where(sizes[0] > 0, sizes[0], 1)
        if metric in METRICS:  # a run may end before it counts as diverged
            diverged = diverged | (sizes[-1] > _BLOWN_UP * np.maximum(initial, 1))
        cap = np.where(diverged, _SHOWN_GROWTH * initial, np.inf)
        values = np.clip(values, -cap, cap)
    return np.asarray(values[is_finite])
